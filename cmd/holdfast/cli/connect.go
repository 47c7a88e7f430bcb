package cli

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const connectTimeout = 5 * time.Second

// CallTimeout bounds a call to the cluster.
const CallTimeout = 30 * time.Second

// WithClient connects to the cluster, calls do, and closes the connection.
func (c *CLI) WithClient(ctx context.Context, do func(context.Context, *client.Client) error) error {
	return c.withTimeout(ctx, CallTimeout, do)
}

func (c *CLI) withTimeout(ctx context.Context, timeout time.Duration, do func(context.Context, *client.Client) error) error {
	return c.Connect(ctx, func(cl *client.Client) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return do(ctx, cl)
	})
}

// Connect is like WithClient, but sets no timeout. It is for commands that make many calls or long ones.
func (c *CLI) Connect(ctx context.Context, do func(*client.Client) error) error {
	cl, err := c.Dial(ctx)
	if err != nil {
		return err
	}
	return WithExitCode(errors.Join(do(cl), cl.Close()))
}

// Connected returns the RunE of a command that does all its work within Connect.
func (c *CLI) Connected(run func(ctx context.Context, cl *client.Client, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		return c.Connect(cmd.Context(), func(cl *client.Client) error { return run(cmd.Context(), cl, args) })
	}
}

// ConnectedWithTimeout returns the RunE of a command that does all its work within WithClient.
func (c *CLI) ConnectedWithTimeout(run func(context.Context, *client.Client, []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error { return run(ctx, cl, args) })
	}
}

// Dial connects to the cluster. The caller must close the client, and pass its errors through WithExitCode.
func (c *CLI) Dial(ctx context.Context) (*client.Client, error) {
	if len(c.Addrs) == 0 {
		return nil, UsageErrorf("--addr is empty: use HOST:PORT, or omit the flag for %s", strings.Join(defaultAddrs(), ","))
	}

	for _, addr := range c.Addrs {
		_, port, err := net.SplitHostPort(addr)
		if n, numErr := strconv.ParseUint(port, 10, 16); err != nil || numErr != nil || n == 0 {
			return nil, UsageErrorf("--addr %q: use HOST:PORT", addr)
		}
	}

	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	cfg, err := c.credentials.config(ctx)
	if err != nil {
		return nil, err
	}

	cfg.Addrs = c.Addrs
	cfg.HTTPURLs = c.HTTPURLs

	var printing sync.Mutex // some commands make several calls at once
	cfg.OnWarning = func(_ context.Context, warning string) {
		printing.Lock()
		defer printing.Unlock()
		c.Warnf("%s", warning)
	}

	cl, err := client.Dial(ctx, cfg)
	switch {
	case errors.Is(err, client.ErrInvalid):
		return nil, &ExitError{Code: ExitUsage, Err: err}
	case errors.Is(err, client.ErrUnauthenticated), errors.Is(err, client.ErrPermission):
		return nil, &ExitError{Code: ExitRejected, Err: err}
	case err != nil:
		return nil, &ExitError{Code: ExitUnreachable, Err: err}
	}

	return cl, nil
}

// Retrying returns a connection for generated gRPC clients that retries calls and converts errors as the SDK does. It is for commands
// that print a response in full, where the SDK returns a plain struct.
func Retrying(cl *client.Client) grpc.ClientConnInterface { return conn.Of(cl.Conn()).Retrying() }

// Warnf prints a warning to standard error, for a command that succeeds but may not do what the user expects. It does not affect the
// exit code.
func (c *CLI) Warnf(format string, args ...any) {
	fmt.Fprintln(c.Stderr, "warning:", printable(stripSDKPrefix(fmt.Sprintf(format, args...))))
}

// Call connects to the cluster, calls a method of the generated client that newClient returns, and prints the response. It is for
// commands whose request an RPCCommand cannot build.
func Call[C, Q any, R proto.Message](
	c *CLI, cmd *cobra.Command, newClient func(grpc.ClientConnInterface) C,
	method func(C, context.Context, Q, ...grpc.CallOption) (R, error), req Q, table func(R) *Table,
) error {
	return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
		resp, err := method(newClient(cl.Conn()), ctx, req)
		if err != nil {
			return err
		}
		return c.Print(resp, table(resp))
	})
}
