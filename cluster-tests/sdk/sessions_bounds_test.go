package sdk_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/structpb"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// loginArgs are the arguments of a login.
type loginArgs struct {
	user string
	opts sessions.CreateOptions
}

// The SDK and the nodes must enforce the same size limits.
func TestSDKAndNodesEnforceSameSizeLimits(t *testing.T) {
	c, _ := dialCluster(t, 0)
	service := sessionspb.NewSessionsClient(c.Conn())
	const encodingOverhead = 12 // protobuf bytes around a single string value
	for name, tc := range map[string]struct {
		maxBytes int
		login    func(text string) loginArgs
	}{
		"user": {256, func(text string) loginArgs { return loginArgs{user: text} }},
		"device": {2048 - encodingOverhead, func(text string) loginArgs {
			return loginArgs{opts: sessions.CreateOptions{Device: map[string]any{"a": text}}}
		}},
		"attributes": {16384 - encodingOverhead, func(text string) loginArgs {
			return loginArgs{opts: sessions.CreateOptions{Attributes: map[string]any{"a": text}}}
		}},
	} {
		for excess := range 2 {
			login := tc.login(strings.Repeat("x", tc.maxBytes+excess))
			if login.user == "" {
				login.user = t.Name()
			}

			device, _ := structpb.NewStruct(login.opts.Device)
			attributes, _ := structpb.NewStruct(login.opts.Attributes)
			_, err := c.Sessions().Create(t.Context(), login.user, &login.opts)

			_, nodeErr := service.Create(t.Context(), &sessionspb.CreateSessionRequest{UserId: login.user, Device: device, Attributes: attributes})
			if errors.Is(err, client.ErrInvalid) != (excess == 1) || (status.Code(nodeErr) == codes.InvalidArgument) != (excess == 1) {
				t.Errorf("%s, %d bytes over the limit: SDK error = %v, node error = %v; want both to reject only oversized values", name, excess, err, nodeErr)
			}
		}
	}
}

// Concurrent logins are batched into one frame. An invalid login must not make the others fail.
func TestInvalidLoginsDoNotFailConcurrentLogins(t *testing.T) {
	c, _ := dialCluster(t, 5*time.Minute)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()

	var logins sync.WaitGroup
	for i := range 10 {
		logins.Go(func() {
			if _, err := c.Sessions().Create(ctx, fmt.Sprint(t.Name(), i), nil); err != nil {
				t.Errorf("a valid login: %v", err)
			}
		})

		for _, invalid := range []loginArgs{
			{user: "\xff"}, {user: "a\x00"},
			{user: "alice", opts: sessions.CreateOptions{IP: "192.0.2.7:5123"}},
			{user: "alice", opts: sessions.CreateOptions{Service: "\xff"}},
			{user: strings.Repeat("x", 5<<20)},
		} {
			logins.Go(func() {
				if _, err := c.Sessions().Create(ctx, invalid.user, &invalid.opts); !errors.Is(err, client.ErrInvalid) {
					t.Errorf("%.10q from %q: got %v, want an ErrInvalid", invalid.user, invalid.opts.IP, err)
				}
			})
		}
	}
	logins.Wait()
}
