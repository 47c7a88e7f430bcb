package keyring

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"time"
)

const commandTimeout = 30 * time.Second

// Run runs a shell command, such as the client of a key management service, and parses its output as a key ring. Errors contain neither
// the command nor its output, because both may contain secrets.
func Run(ctx context.Context, command string) (*Ring, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()

	var out output
	cmd := exec.CommandContext(ctx, "/bin/sh", "-c", command)
	cmd.Stdout = &out
	cmd.WaitDelay = 5 * time.Second // a child of the shell may keep the output open
	cancelWithChildren(cmd)

	if err := cmd.Run(); err != nil && !errors.Is(err, exec.ErrWaitDelay) {
		if ctx.Err() != nil {
			err = ctx.Err()
		}
		return nil, fmt.Errorf("the command failed: %w: run it as the user of the node to see its messages", err)
	}

	r, err := Parse(out)
	if err != nil {
		return nil, fmt.Errorf("the output of the command is %w", err)
	}
	return r, nil
}

// output collects up to maxKeysetBytes bytes.
type output []byte

func (o *output) Write(b []byte) (int, error) {
	if len(*o)+len(b) > maxKeysetBytes {
		return 0, ErrInvalid
	}
	*o = append(*o, b...)
	return len(b), nil
}
