package hooks

import (
	"bufio"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// fakeNode is a node whose leadership of the catalog the test controls. It counts its catalog writes.
type fakeNode struct {
	serve.Node
	isLeader atomic.Bool
	writes   atomic.Int32

	cluster     *fixture
	handleTopic func([]byte) ([]byte, error)
}

func (m *fakeNode) HandleGather(_ string, handler func([]byte) ([]byte, error)) {
	m.handleTopic = handler
}

func (m *fakeNode) Gather(_ context.Context, _ string, request []byte) map[string][]byte {
	all := make(map[string][]byte)
	for i := range m.cluster.nodes {
		all[fmt.Sprint(i)], _ = m.cluster.nodes[i].handleTopic(request)
	}
	return all
}

type replica struct {
	serve.Replica
	leads *atomic.Bool
}

func (r replica) IsLeader() bool { return r.leads.Load() }

// Applied reports that the replica is fully caught up, because both fake nodes use the same catalog.
func (replica) Applied() fsm.Applied { return fsm.Applied{Index: math.MaxUint64} }

func (m *fakeNode) Replica(uint32) (serve.Replica, bool) {
	return replica{leads: &m.isLeader}, true
}

func (m *fakeNode) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	m.writes.Add(1)
	return m.Node.Do(ctx, group, calls)
}

// base64Cipher is a fake cipher that applies base64 instead of encrypting.
type base64Cipher struct{}

func (base64Cipher) Encrypt(b, _ []byte) ([]byte, error) {
	return base64.StdEncoding.AppendEncode(nil, b), nil
}
func (base64Cipher) Decrypt(b, _ []byte) ([]byte, error) {
	return base64.StdEncoding.AppendDecode(nil, b)
}

const key = "0123456789abcdef0123456789abcdef"

// fixture has two nodes that share one catalog, and fake webhook receivers.
type fixture struct {
	*Service
	t     *testing.T
	nodes [2]fakeNode
	down  atomic.Bool // the receiver "flaky" does not respond

	mu     sync.Mutex
	events map[string][]*pb.ChangedFlags // accepted events, by receiver
	ids    map[string]bool               // the Webhook-Id of every attempted delivery
}

func run(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		var env serve.Env
		c := servetest.New(t, base64Cipher{}, serve.Type{Area: access.Flags, State: state.Type(), Catalog: flags.Definitions(), Open: func(e serve.Env) (*serve.Service, error) {
			env = e
			env.Types = serve.Types{{Settings: []serve.AnySettingKind{Settings}}}
			return &serve.Service{}, nil
		}})
		defer c.Close()

		env.Table = new(serve.Table)
		defer env.Table.Close()

		sets, err := store.Open(env)
		if err != nil {
			t.Fatal(err)
		}

		s := &fixture{t: t, events: make(map[string][]*pb.ChangedFlags), ids: make(map[string]bool)}
		for i := range s.nodes {
			s.nodes[i].Node, env.Node = c, &s.nodes[i]
			s.nodes[i].cluster = s
			env.Dial = s.dial
			if s.Service, err = Open(env, sets); err != nil {
				t.Fatal(err)
			}
		}

		s.nodes[0].isLeader.Store(true)
		test(s)
	})
}

func (s *fixture) dial(context.Context, string, string) (net.Conn, error) {
	clientConn, serverConn := net.Pipe()
	go func() {
		defer serverConn.Close()
		if r, err := http.ReadRequest(bufio.NewReader(serverConn)); err == nil && s.receive(r) {
			_, _ = io.WriteString(serverConn, "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
		}
		_, _ = io.Copy(io.Discard, serverConn)
	}()
	return clientConn, nil
}

// receive verifies the signature of a delivery and records its event. It reports whether the receiver responds.
func (s *fixture) receive(r *http.Request) bool {
	body, _ := io.ReadAll(r.Body)
	mac := hmac.New(sha256.New, []byte(key))
	id := r.Header.Get("Webhook-Id")
	_, _ = fmt.Fprintf(mac, "%s.%s.%s", id, r.Header.Get("Webhook-Timestamp"), body)

	var event pb.WebhookEvent
	if err := protojson.Unmarshal(body, &event); err != nil || r.Header.Get("Webhook-Signature") != "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)) {
		s.t.Errorf("got %v and %v, want a signed event", err, r.Header)
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	s.ids[id] = true
	if r.Host == "flaky" && s.down.Load() {
		return false
	}

	s.events[r.Host] = append(s.events[r.Host], event.Data)
	return true
}

// addWebhook creates or replaces a webhook. name is also the host name of its receiver.
func (s *fixture) addWebhook(name string, envs ...string) {
	s.t.Helper()
	req := &pb.PutWebhookRequest{Project: "p", Name: name, Url: "http://" + name, Envs: envs, Secret: "whsec_" + base64.StdEncoding.EncodeToString([]byte(key))}
	if _, err := s.put(s.t.Context(), req); err != nil {
		s.t.Fatal(err)
	}
}

// write creates n flags in one revision.
func (s *fixture) write(project, env string, n int) {
	s.t.Helper()
	list := make([]string, n)
	for i := range list {
		list[i] = fmt.Sprintf(`"f%020d":{"state":"ENABLED","variants":{"on":true},"defaultVariant":"on"}`, rand.Uint64())
	}

	if _, err := s.flags.Apply(s.t.Context(), &pb.ApplyRequest{Project: project, Env: env, Document: `{"flags":{` + strings.Join(list, ",") + `}}`}); err != nil {
		s.t.Fatal(err)
	}
}

// expectEvents waits three poll intervals, and checks all events that a receiver has accepted. Each element of want is an
// environment followed by a revision, such as "a1".
func (s *fixture) expectEvents(name string, want ...string) []*pb.ChangedFlags {
	s.t.Helper()
	time.Sleep(3 * pollInterval)
	synctest.Wait()

	s.mu.Lock()
	defer s.mu.Unlock()

	var got []string
	for _, e := range s.events[name] {
		got = append(got, fmt.Sprint(e.Env, e.Revision))
	}

	if !slices.Equal(got, want) {
		s.t.Fatalf("%s: got %v, want %v", name, got, want)
	}
	return s.events[name]
}

func TestWebhookReceivesOnlyNewChangesOfSubscribedEnvironments(t *testing.T) {
	run(t, func(s *fixture) {
		s.write("p", "a", 1)
		s.addWebhook("all")
		s.addWebhook("some", "b")
		s.write("p", "a", 2)
		s.write("p", "b", 1)
		s.write("other", "a", 1)
		s.expectEvents("some", "b1")

		s.addWebhook("some", "a", "b")
		if _, err := s.delete(s.t.Context(), &pb.DeleteWebhookRequest{Project: "p", Name: "all"}); err != nil {
			s.t.Fatal(err)
		}

		s.write("p", "a", 1)
		s.expectEvents("some", "b1", "a3")
		s.expectEvents("all", "a2", "b1")
		if strings.Contains(s.settings.All()[0].Value.String(), key) {
			s.t.Error("the secret is stored unencrypted")
		}
	})
}

func TestFailingReceiverIsIsolatedAndCatchesUpAfterLeaderChange(t *testing.T) {
	run(t, func(s *fixture) {
		s.addWebhook("flaky")
		s.addWebhook("good")
		s.write("p", "a", 1)
		s.expectEvents("flaky", "a1")
		s.down.Store(true)
		s.write("p", "a", 1)
		s.write("p", "a", 1)
		s.expectEvents("good", "a1", "a2", "a3")

		before := s.nodes[0].writes.Load()
		time.Sleep(time.Hour)

		r, err := s.list(s.t.Context(), &pb.ListWebhooksRequest{Project: "p"})
		if writes := s.nodes[0].writes.Load() - before; err != nil || r.Webhooks[0].Backlog != 2 || r.Webhooks[0].Error == "" || writes != 0 {
			s.t.Errorf("got %v, %v and %d writes, want a backlog of 2, an error and no write", r, err, writes)
		}

		s.nodes[0].isLeader.Store(false)
		s.expectEvents("flaky", "a1")
		s.down.Store(false)
		s.nodes[1].isLeader.Store(true)
		s.expectEvents("flaky", "a1", "a2", "a3")

		s.expectEvents("good", "a1", "a2", "a3")
		r, err = s.list(s.t.Context(), &pb.ListWebhooksRequest{Project: "p"})
		if err != nil || r.Webhooks[0].Delivery.GetState() != "ok" || r.Webhooks[0].Error != "" {
			s.t.Errorf("got %v and %v, want the new leader's success instead of the old leader's error", r, err)
		}
		if len(s.ids) != 6 {
			s.t.Errorf("got %d ids, want one for each of the 6 events", len(s.ids))
		}
	})
}

func TestLargeRevisionIsSplitIntoSeveralEvents(t *testing.T) {
	run(t, func(s *fixture) {
		s.addWebhook("good")
		s.write("p", "a", 400)
		if e := s.expectEvents("good", "a1", "a1"); !e[0].More || e[1].More || len(e[0].Changes)+len(e[1].Changes) != 400 {
			s.t.Errorf("got %d and %d changes, more %v and %v, want 400 in all", len(e[0].Changes), len(e[1].Changes), e[0].More, e[1].More)
		}
	})
}
