// Package peers tests Holdfast against other projects' libraries and clients. It is a separate module so that users of Holdfast
// do not depend on them.
package peers
