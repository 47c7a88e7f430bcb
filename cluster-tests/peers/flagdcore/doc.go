// Package flagdcore compares Holdfast's flag evaluator with that of flagd, for answers and for speed.
package flagdcore
