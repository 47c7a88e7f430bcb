package conn_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// apiKeyCluster is a cluster whose node accepts a single API key.
type apiKeyCluster struct {
	*fake.Cluster
	accepted, presented atomic.Value
}

func newAPIKeyCluster(t *testing.T) *apiKeyCluster {
	k := &apiKeyCluster{Cluster: fake.New(t, "a")}
	k.accepted.Store("old")
	k.presented.Store("old")
	k.Nodes["a"].Stop()

	k.Add("a", grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
		if err := k.check(ctx); err != nil {
			return nil, err
		}
		return h(ctx, req)
	}), grpc.StreamInterceptor(func(srv any, st grpc.ServerStream, _ *grpc.StreamServerInfo, h grpc.StreamHandler) error {
		if err := k.check(st.Context()); err != nil {
			return err
		}
		_ = st.SendHeader(nil)
		_ = h(srv, st)
		return k.check(st.Context())
	}))

	return k
}

func (k *apiKeyCluster) check(ctx context.Context) error {
	if strings.Join(metadata.ValueFromIncomingContext(ctx, "authorization"), "") != "Bearer "+k.accepted.Load().(string) {
		return fake.CallError(k.T, codes.Unauthenticated, "UNAUTHENTICATED")
	}
	return nil
}

func TestFrameOutcomeAfterKeyRotationOrRevocation(t *testing.T) {
	for name, test := range map[string]struct {
		executed, replaced bool
		denied, unknown    bool
		effects            int
	}{
		"replaced after execution": {executed: true, replaced: true, effects: 1},
		"revoked after execution":  {executed: true, denied: true, unknown: true, effects: 1},
		"revoked before":           {denied: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				k := newAPIKeyCluster(t)
				c, err := client.Dial(t.Context(), client.Config{
					Addrs: []string{"a"}, Dial: k.Dial, AllowPlaintextKey: true,
					Token: func(context.Context) (string, error) { return k.presented.Load().(string), nil },
				})
				if err != nil {
					t.Fatal(err)
				}
				defer c.Close()

				if !test.executed {
					k.accepted.Store("new")
				}

				k.SetReaction("a", k.ReactFirst(func(req *pb.FrameRequest) fake.Reaction {
					k.Execute(req)
					k.accepted.Store("new")
					if test.replaced {
						k.presented.Store("new")
					}
					return fake.CloseStream
				}))

				_, err = c.Limits().Check(t.Context(), limits.Request{Client: "alice"})
				if (err != nil) != test.denied || errors.Is(err, client.ErrUnauthenticated) != test.denied ||
					errors.Is(err, client.ErrOutcomeUnknown) != test.unknown || k.ExecutedCount() != test.effects {
					t.Errorf("got %v and %d executed commands, want %+v", err, k.ExecutedCount(), test)
				}
			})
		})
	}
}

func TestDialChecksTheKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := newAPIKeyCluster(t)
		for _, test := range []struct {
			cfg  client.Config
			want error
		}{
			{client.Config{}, client.ErrUnauthenticated},
			{client.Config{APIKey: "wrong", AllowPlaintextKey: true, AllowOffline: true}, client.ErrUnauthenticated},
			{client.Config{APIKey: "old"}, client.ErrInvalid},
			{client.Config{Token: client.TokenFile("missing"), AllowPlaintextKey: true}, client.ErrUnavailable},
		} {
			test.cfg.Addrs = []string{"a"}
			test.cfg.Dial = k.Dial
			if _, err := client.Dial(t.Context(), test.cfg); !errors.Is(err, test.want) {
				t.Errorf("%+v: got %v, want %v", test.cfg, err, test.want)
			}
		}
	})
}

func TestAPIKeyIsNotSentInPlaintextToDiscoveredNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "10.0.0.1:7400", "127.0.0.1:7400")
		c, err := client.Dial(t.Context(), client.Config{Addrs: []string{"127.0.0.1:7400"}, Dial: f.Dial, APIKey: "key"})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		_, err = c.Limits().Check(t.Context(), limits.Request{Client: "alice"})
		if err == nil || !strings.Contains(err.Error(), "plain text") || len(f.ReceivedFrames()) > 0 {
			t.Errorf("got %v and %d frames, want a plain-text error and no frames", err, len(f.ReceivedFrames()))
		}
	})
}
