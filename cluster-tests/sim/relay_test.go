package sim

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/check/roundtrip"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
)

// operateWithRelays is like operate, on a cluster in which one node has no replica of the only shard. It first waits until the
// leaders have been balanced, because a new leader would end long polls and event streams.
func operateWithRelays(t *testing.T, test func(o *operator)) {
	operate(t, Options{Nodes: 4, Shards: 1}, func(o *operator) {
		time.Sleep(2 * time.Minute)
		test(o)
	})
}

func TestEveryKindOfCallWorksWhileTheLeaderIsUnreachable(t *testing.T) {
	operateWithRelays(t, func(o *operator) {
		o.must(o.writeEveryType())

		leader := o.leader(1)
		links := []network.Link{{From: clientIPs[0], To: leader.ip}, {From: leader.ip, To: clientIPs[0]}}
		for _, l := range links {
			o.net.Cut(l)
		}

		o.checkWithin(2 * time.Second)
		o.checkWithin(50 * time.Millisecond)
		o.makeEveryKindOfCall()
		if o.leader(1) != leader {
			t.Fatal("the leader has changed, so the calls may not have been relayed")
		}

		// Once the leader is reachable again, the client needs no other node.
		o.net.HealAll()
		time.Sleep(5 * time.Second)
		for _, s := range o.list() {
			if s != leader {
				o.net.Cut(network.Link{From: clientIPs[0], To: s.ip})
			}
		}
		o.checkWithin(50 * time.Millisecond)
	})
}

func TestEveryKindOfCallWorksThroughALoadBalancer(t *testing.T) {
	operateWithRelays(t, func(o *operator) {
		var err error
		o.sdk, err = o.DialThroughBalancer(o.t.Context(), balancedClientIP)
		o.must(err)
		defer o.sdk.Close()

		o.makeEveryKindOfCall()

		// One of these nodes has the client's connection.
		for _, s := range o.list() {
			heal := o.isolate(s)
			o.checkWithin(8 * time.Second)
			o.transferFileWithin(15 * time.Second)
			heal()
			o.awaitHealthy()
			time.Sleep(10 * time.Second)
		}

		o.ok(o.list()[0].running().Node.Split(o.t.Context(), 1, "test"))
		for range 10 {
			o.must(o.writeEveryType())
		}

		if violations := o.recordedViolations(); len(violations) > 0 {
			t.Error(violations)
		}
	})
}

// The frames replace the connection to the load balancer first. A health check on the new connection says nothing about the old one, on
// which the write is waiting.
func TestWriteFailsOverBehindALoadBalancer(t *testing.T) {
	operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
		var err error
		o.sdk, err = o.DialThroughBalancer(o.t.Context(), balancedClientIP)
		o.must(err)
		defer o.sdk.Close()

		// One of these nodes has the client's connection.
		for _, s := range o.list() {
			o.checkWithin(time.Second)
			o.net.Cut(network.Link{From: balancedClientIP, To: s.ip})

			checked := make(chan error, 1)
			go func() {
				_, err := o.check(o.t.Context(), "concurrent")
				checked <- err
			}()

			time.Sleep(500 * time.Millisecond)
			_, err := o.sdk.Limits().CreatePolicy(o.t.Context(), "via-"+s.ip, limits.PolicyConfig{Limit: 1, Window: time.Minute})
			o.must(errors.Join(err, <-checked))

			o.net.HealAll()
			time.Sleep(10 * time.Second)
		}
	})
}

func TestEveryKindOfCallWorksThroughAPublishedPort(t *testing.T) {
	operateWithRelays(t, func(o *operator) {
		var published *server
		for _, s := range o.list() {
			if _, hasReplica := s.running().Node.Group(1); !hasReplica {
				published = s
			}
		}

		// Packets for the advertised addresses are dropped.
		host := o.net.Host(clientIPs[1])
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			if port, ok := strings.CutPrefix(addr, "localhost:"); ok {
				return host.Dial(ctx, net.JoinHostPort(published.ip, port))
			}
			<-ctx.Done()
			return nil, ctx.Err()
		}

		var err error
		o.sdk, err = client.Dial(o.t.Context(), client.Config{
			Addrs:    []string{fmt.Sprint("localhost:", grpcPort)},
			HTTPURLs: []string{fmt.Sprint("http://localhost:", httpPort)},
			Dial:     dial,
		})
		o.must(err)
		defer o.sdk.Close()

		o.checkWithin(2 * time.Second)
		o.checkWithin(50 * time.Millisecond)
		o.makeEveryKindOfCall()
	})
}

func TestARelayEnforcesTheGrantsOfAKeyAndItsRevocation(t *testing.T) {
	operateWithRelays(t, func(o *operator) {
		ctx := o.t.Context()
		key, err := o.sdk.Keys().Create(ctx, "shop", []string{"write:counters:shop/*", "read:sessions:shop/*"}, nil)
		o.must(err)

		var relay string
		for _, s := range o.list() {
			if _, hasReplica := s.running().Node.Group(1); !hasReplica {
				relay = fmt.Sprintf("%s:%d", s.ip, grpcPort)
			}
		}

		tenant, err := client.Dial(ctx, client.Config{
			Addrs: []string{relay}, NoDiscovery: true, Dial: o.net.Host(clientIPs[1]).Dial,
			APIKey: key.Secret, AllowPlaintextKey: true,
		})
		o.must(err)
		defer tenant.Close()

		o.ok(o.sdk.Counters().Add(ctx, "bank/n", 1, nil))
		o.ok(tenant.Counters().Add(ctx, "shop/n", 1, nil))
		if _, err := tenant.Counters().Add(ctx, "bank/n", 1, nil); !errors.Is(err, client.ErrPermission) {
			o.t.Errorf("got %v for a write to another tenant's counter, want ErrPermission", err)
		}
		if _, err := tenant.Counters().Get(ctx, "bank/n"); !errors.Is(err, client.ErrPermission) {
			o.t.Errorf("got %v for a read of another tenant's counter, want ErrPermission", err)
		}

		next, stop := iter.Pull(tenant.Sessions().Watch(ctx))
		defer stop()
		if e, _ := next(); e.Kind != sessions.EventFollowed {
			o.t.Fatalf("got the event %+v, want %s", e, sessions.EventFollowed)
		}

		o.ok(o.sdk.Sessions().Create(ctx, "bank/bob", nil))
		o.ok(o.sdk.Sessions().Create(ctx, "shop/ann", nil))
		if e, _ := next(); e.UserID != "shop/ann" {
			o.t.Errorf("got the event %+v, want only that of the tenant's own user", e)
		}

		o.ok(o.sdk.Keys().Revoke(ctx, "shop", nil))
		if e, _ := next(); e.Kind != sessions.EventLost {
			o.t.Errorf("got the event %+v after the revocation, want %s", e, sessions.EventLost)
		}
		if _, err := tenant.Counters().Add(ctx, "shop/n", 1, nil); !errors.Is(err, client.ErrUnauthenticated) {
			o.t.Errorf("got %v with a revoked key, want ErrUnauthenticated", err)
		}

		for _, name := range []string{"shop/n", "bank/n"} {
			if counter, err := o.sdk.Counters().Get(ctx, name); err != nil || counter.Value != 1 {
				o.t.Errorf("got %+v, %v for %s, want the value 1", counter, err, name)
			}
		}
	})
}

// The SDK's probe relies on this to relay its calls if a leader's address leads to another cluster.
func TestHealthCheckRejectsAClientOfAnotherCluster(t *testing.T) {
	operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
		ctx := metadata.AppendToOutgoingContext(o.t.Context(), corepb.HeaderCluster, "other")
		dial := grpc.WithContextDialer(o.net.Host(clientIPs[1]).Dial)
		target := fmt.Sprintf("passthrough:///%s:%d", o.list()[0].ip, grpcPort)
		node, err := grpc.NewClient(target, dial, grpc.WithTransportCredentials(insecure.NewCredentials()))
		o.must(err)
		defer node.Close()

		health := grpc_health_v1.NewHealthClient(node)
		o.ok(health.Check(o.t.Context(), &grpc_health_v1.HealthCheckRequest{}))
		if _, err := health.Check(ctx, &grpc_health_v1.HealthCheckRequest{}); status.Code(err) != codes.Unavailable {
			o.t.Errorf("got %v, want Unavailable", err)
		}
	})
}

// checkWithin makes a rate-limit check, which must succeed within limit.
func (o *operator) checkWithin(limit time.Duration) {
	o.t.Helper()
	begin := time.Now()
	o.ok(o.check(o.t.Context(), "timed"))
	if took := time.Since(begin); took > limit {
		o.t.Errorf("a check took %v, want at most %v", took, limit)
	}
}

// makeEveryKindOfCall uses every way in which the SDK talks to a cluster of one shard.
func (o *operator) makeEveryKindOfCall() {
	ctx, cancel := context.WithTimeout(o.t.Context(), 2*time.Minute)
	defer cancel()

	// Frames, a unary call, leased tokens and the flag stream.
	o.must(o.writeEveryType())
	o.ok(o.sdk.Limits().Async(ctx, limits.Request{Client: "leased"}))
	o.await("the new flag arrives", func() bool { return o.sdk.Flags().Set("shop", nil).Bool(ctx, fmt.Sprint("k", o.writes), false, nil) })

	o.longPoll(ctx)
	o.followSessions(ctx)
	o.transferFileWithin(time.Minute)
	o.ok(roundtrip.Check(ctx, o.sdk.Conn(), nil))
}

func (o *operator) longPoll(ctx context.Context) {
	waited := make(chan error, 1)
	go func() { waited <- o.sdk.Queues().Wait(ctx, "polled", nil) }()

	time.Sleep(10 * time.Second)
	if len(waited) > 0 {
		o.t.Fatalf("the long poll ended with %v before there was a task", <-waited)
	}

	o.ok(o.sdk.Queues().Enqueue(ctx, "polled", "", nil, nil))
	o.must(<-waited)
}

// followSessions checks that the cache and Watch both learn of a logout by another client.
func (o *operator) followSessions(ctx context.Context) {
	other, err := o.Dial(ctx, clientIPs[3])
	o.must(err)
	defer other.Close()

	next, stop := iter.Pull(o.sdk.Sessions().Watch(ctx))
	defer stop()
	expect := func(want sessions.EventKind) {
		if e, _ := next(); e.Kind != want {
			o.t.Fatalf("got the event %+v, want %s", e, want)
		}
	}

	expect(sessions.EventFollowed)
	login, err := other.Sessions().Create(ctx, "followed", nil)
	o.must(err)
	expect(sessions.EventCreated)

	validate := func(maxStale time.Duration) sessions.Validation {
		v, err := o.sdk.Sessions().Validate(ctx, login.Token, &sessions.ValidateOptions{MaxStale: maxStale})
		o.must(err)
		return v
	}

	// The first validation starts the cache's stream. After that, only pongs can keep an entry fresh for longer than MaxStale.
	for range 2 {
		validate(200 * time.Millisecond)
		time.Sleep(425 * time.Millisecond)
	}
	if v := validate(200 * time.Millisecond); !v.Valid || v.Age == 0 {
		o.t.Errorf("got %+v, want a valid session from the cache", v)
	}

	o.ok(other.Sessions().Logout(ctx, login.Token, nil))
	expect(sessions.EventEnded)
	time.Sleep(10 * time.Millisecond)
	if v := validate(time.Hour); v.Valid {
		o.t.Errorf("got %+v after the logout, want an invalid session", v)
	}
}

func (o *operator) transferFileWithin(limit time.Duration) {
	ctx, cancel := context.WithTimeout(o.t.Context(), limit)
	defer cancel()

	o.ok(o.sdk.Files().ConfigureSpace(ctx, "relayed", files.SpaceConfig{}, nil))
	file, err := o.sdk.Files().Space("relayed").Upload(ctx, strings.NewReader("hello"), 5, nil)
	o.must(err)

	body, err := o.sdk.Files().Open(ctx, file.ID, nil)
	o.must(err)
	defer body.Close()

	if content, err := io.ReadAll(body); err != nil || string(content) != "hello" {
		o.t.Errorf("downloaded %q, %v, want hello", content, err)
	}
}
