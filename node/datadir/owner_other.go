//go:build !unix

package datadir

import "io/fs"

// ownerOf returns false, because files have no numeric owner on this system.
func ownerOf(fs.FileInfo) (uid int, ok bool) { return 0, false }
