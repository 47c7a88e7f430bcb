package conn_test

import (
	"context"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// keysOfAttempts makes a call whose first response is lost, and returns the idempotency key of each attempt.
func keysOfAttempts(t *testing.T, call func(*client.Client) error) (keys []string) {
	attempt := func(ctx context.Context) error {
		keys = append(keys, metadata.ValueFromIncomingContext(ctx, "idempotency-key")...)
		if len(keys) == 1 {
			return status.Error(codes.DeadlineExceeded, "lost")
		}
		return nil
	}

	otherServices := func(_ any, st grpc.ServerStream) error {
		if err := attempt(st.Context()); err != nil {
			return err
		}
		return st.SendMsg(&emptypb.Empty{})
	}

	sessions := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if info.FullMethod == sessionspb.Sessions_ClearFlag_FullMethodName {
			return &emptypb.Empty{}, attempt(ctx)
		}
		return handle(ctx, req)
	}

	f := fake.New(t, "n1")
	f.Nodes["n1"].Stop()
	f.Add("n1", grpc.UnknownServiceHandler(otherServices), grpc.UnaryInterceptor(sessions))
	if err := call(connect(f, 0)); err != nil {
		t.Fatal(err)
	}
	return keys
}

// The first attempt may still be pending on its node. Without an idempotency key, it could execute late and overwrite a write that the
// caller makes after the retry has succeeded.
func TestOrderSensitiveWritesAreRetriedWithSameIdempotencyKey(t *testing.T) {
	ctx := context.Background()
	errorOf := func(_ any, err error) error { return err }
	for name, call := range map[string]func(*client.Client) error{
		"erase a user":      func(c *client.Client) error { return c.Notifications().Erase(ctx, "ann") },
		"delete a device":   func(c *client.Client) error { return c.Notifications().DeleteDevice(ctx, "ann", "phone") },
		"configure a queue": func(c *client.Client) error { return errorOf(c.Queues().Configure(ctx, "q", queues.Settings{})) },
		"pause a queue":     func(c *client.Client) error { return c.Queues().Pause(ctx, "q", "") },
		"resume a queue":    func(c *client.Client) error { return c.Queues().Resume(ctx, "q", "") },
		"put a schedule":    func(c *client.Client) error { return errorOf(c.Queues().PutSchedule(ctx, queues.NewSchedule{})) },
		"pause a schedule":  func(c *client.Client) error { return errorOf(c.Queues().PauseSchedule(ctx, "s")) },
		"resume a schedule": func(c *client.Client) error { return errorOf(c.Queues().ResumeSchedule(ctx, "s")) },
		"delete statistics": func(c *client.Client) error { return errorOf(c.Links().DeleteStats(ctx, &links.DeleteStatsRequest{})) },
		"clear a flag":      func(c *client.Client) error { return c.Sessions().ClearFlag(ctx, sessiontoken.ID{}.String()) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				if keys := keysOfAttempts(t, call); len(keys) != 2 || keys[0] != keys[1] {
					t.Errorf("got the keys %q, want the same one twice", keys)
				}
			})
		})
	}
}
