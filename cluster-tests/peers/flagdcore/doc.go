// Package flagdcore compares the results and the speed of Holdfast's flag evaluator with flagd's.
package flagdcore
