package cli

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/client"
)

// The exit codes of holdfast. Scripts depend on these values, so they must not change.
const (
	ExitOK          = 0
	ExitRejected    = 1 // rejected, denied or failed
	ExitUsage       = 2 // the command line is wrong
	ExitUnreachable = 3 // the cluster did not respond in time; the command may have taken effect
)

// ExitError is an error with an exit code.
type ExitError struct {
	Code     int
	Err      error
	Logged   bool // already written to the log: Run does not print it
	fromNode bool // a node returned this error, so the cluster is reachable
}

func (e *ExitError) Error() string { return e.Err.Error() }
func (e *ExitError) Unwrap() error { return e.Err }

// ErrDenied makes a command exit with code 1 without printing an error message. Commands return it after they have printed a negative
// result, such as a denied rate limit check.
var ErrDenied = &ExitError{Code: ExitRejected}

// reachedNode reports whether err shows that the command reached a node. If it did not, Run prints a hint on how to start one.
func reachedNode(err error) bool {
	var exit *ExitError
	return (errors.As(err, &exit) && exit.fromNode) || errors.Is(err, client.ErrOutcomeUnknown) || errors.Is(err, client.ErrHandshake)
}

// UsageErrorf returns an error for an invalid command line.
func UsageErrorf(format string, args ...any) error {
	return &ExitError{Code: ExitUsage, Err: fmt.Errorf(format, args...)}
}

// ExitCode returns the exit code for an error.
func ExitCode(err error) int {
	if exit, ok := errors.AsType[*ExitError](err); ok {
		return exit.Code
	}
	if errors.Is(err, client.ErrInvalid) {
		return ExitUsage
	}
	if s, ok := status.FromError(errors.Unwrap(err)); ok && s.Code() == codes.Unavailable {
		return ExitUnreachable
	}
	if status.Code(err) == codes.Unavailable {
		return ExitUnreachable
	}

	for _, words := range []string{"unknown ", "required flag"} { // cobra has no error types for these
		if strings.HasPrefix(err.Error(), words) {
			return ExitUsage
		}
	}
	return ExitRejected
}

// WithExitCode wraps a gRPC or SDK error in an ExitError with the matching exit code, and strips the "rpc error: code = ..." prefix
// from its message. Other errors are returned unchanged.
func WithExitCode(err error) error {
	var exit *ExitError
	if err == nil || errors.As(err, &exit) {
		return err
	}
	if errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrOutcomeUnknown) {
		return &ExitError{Code: ExitUnreachable, Err: err}
	}
	if errors.Is(err, client.ErrInvalid) {
		return &ExitError{Code: ExitUsage, Err: err}
	}

	// Do not use status.FromError: for a wrapped error, its message would include the "rpc error" prefix again.
	var carrier interface{ GRPCStatus() *status.Status }
	if !errors.As(err, &carrier) {
		return err
	}

	s := carrier.GRPCStatus()
	code := ExitRejected

	switch s.Code() {
	case codes.Unavailable, codes.DeadlineExceeded:
		code = ExitUnreachable
	case codes.InvalidArgument:
		code = ExitUsage
	case codes.Unimplemented:
		s = status.Newf(s.Code(), "the cluster is too old for this command (%s): upgrade all nodes first; holdfast cluster nodes lists them", s.Message())
	}
	return &ExitError{Code: code, Err: errors.New(s.Message()), fromNode: s.Code() != codes.Unavailable || len(s.Details()) > 0}
}

// sdkPrefix matches the "holdfast: " prefix of an SDK error. It also matches a following "not found: " or "invalid request: ", which
// only repeats what the rest of the message says.
var sdkPrefix = regexp.MustCompile(`(^|: )holdfast: (not found: |invalid request: )?`)

// stripSDKPrefix removes sdkPrefix from a message, so that all commands report the same error in the same way.
func stripSDKPrefix(message string) string { return sdkPrefix.ReplaceAllString(message, "$1") }

// secretPattern matches session tokens and API keys, complete or truncated.
var secretPattern = regexp.MustCompile(`\bhf[srk]_[\w-]+`)

// RedactSecrets removes session tokens and API keys from a message. Otherwise the error for a mistyped command line could put them
// into a log.
func RedactSecrets(text string) string { return secretPattern.ReplaceAllString(text, "(a token)") }
