package cli

import (
	"errors"
	"fmt"
	"testing"

	"github.com/spf13/pflag"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/client"
)

// Scripts must be able to distinguish a rejected request from one that may have been executed.
func TestExitCodesOfServiceErrors(t *testing.T) {
	for name, tt := range map[string]struct {
		err  error
		code int
	}{
		"rejected":          {status.Error(codes.NotFound, "no such policy"), ExitRejected},
		"invalid":           {status.Error(codes.InvalidArgument, "no"), ExitUsage},
		"unavailable":       {status.Error(codes.Unavailable, "no leader"), ExitUnreachable},
		"unknown outcome":   {status.Error(codes.DeadlineExceeded, "outcome unknown"), ExitUnreachable},
		"unknown, from SDK": {client.ErrOutcomeUnknown, ExitUnreachable},
		"another failure":   {errors.New("full"), ExitRejected},
	} {
		if code := ExitCode(WithExitCode(fmt.Errorf("check: %w", tt.err))); code != tt.code {
			t.Errorf("%s: exit code %d, want %d", name, code, tt.code)
		}
	}
}

func TestCertificateFlagOverridesAPIKeyFromEnvironment(t *testing.T) {
	t.Setenv("HOLDFAST_API_KEY", "hfk_admin")
	t.Setenv("HOLDFAST_TLS_CERT", "other.crt")

	for flag, want := range map[string]string{"--tls-cert=client.crt": "", "--tls": "hfk_admin"} {
		var c credentials
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		c.addFlags(flags)
		if err := flags.Parse([]string{flag}); err != nil {
			t.Fatal(err)
		}

		if cfg, err := c.config(t.Context()); err != nil || cfg.APIKey != want {
			t.Errorf("%s: got the key %q, %v, want %q", flag, cfg.APIKey, err, want)
		}
	}
}
