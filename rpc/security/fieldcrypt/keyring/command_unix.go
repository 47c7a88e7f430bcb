//go:build unix

package keyring

import (
	"os/exec"
	"syscall"
)

// cancelWithChildren makes a timeout kill the command's whole process group. Otherwise each reload could leak a hung child
// process.
func cancelWithChildren(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
}
