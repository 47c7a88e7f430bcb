//go:build unix

package keyring

import (
	"os/exec"
	"syscall"
)

// cancelWithChildren makes a timeout end the command's children too. Otherwise each reload could leave one that hangs.
func cancelWithChildren(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
}
