// Package conformance tests what every data type must do. It has only tests. They run over the types in package all, with
// the sample requests in rpc/types/TYPE/testdata/conformance.txt. docs/design/conformance.md describes that file.
package conformance
