// Package peers tests Holdfast against the libraries and clients of other projects. It is a module of its own, so that
// users of Holdfast do not depend on them.
package peers
