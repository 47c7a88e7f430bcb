// Package conformance tests the behavior that every data type must have. It contains only tests, which run against each type
// in package all with the sample requests in rpc/types/TYPE/testdata/conformance.txt. docs/design/conformance.md describes the
// format of that file.
package conformance
