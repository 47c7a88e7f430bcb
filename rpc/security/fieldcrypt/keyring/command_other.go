//go:build !unix

package keyring

import "os/exec"

// cancelWithChildren does nothing, because this system has no process groups.
func cancelWithChildren(*exec.Cmd) {}
