package catalog

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog/catalogtest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// testCatalog is a catalog under test.
type testCatalog struct{ *catalogtest.Shard }

func newTestCatalog(t catalogtest.TB) *testCatalog { return &testCatalog{catalogtest.New(t, Type())} }

var firstNode = Node{ID: "n1", Name: "one", GRPC: "h1:1", HTTP: "h1:2", Peer: "h1:3", Gossip: "h1:4", Zone: "z1"}

// setUp creates a cluster with the given number of shards on node n1.
func setUp(t catalogtest.TB, shards uint32) *testCatalog {
	c := newTestCatalog(t)
	mustApply[Cluster](c, OpBootstrap, Bootstrap{ClusterID: "c1", Shards: shards, Replicas: 3, Node: firstNode})
	return c
}

// mustApply applies a command that must succeed.
func mustApply[A, Q any](c *testCatalog, op uint8, req Q) A {
	c.T.Helper()
	return must[A](c, c.Do(Call(op, req)))
}

// mustReject applies a command that must fail with the given code.
func mustReject[Q any](c *testCatalog, op uint8, req Q, want fsm.Code) {
	c.T.Helper()
	if r := c.Do(Call(op, req)); r.Code != want {
		c.T.Fatalf("command %d %+v: %v %s, want %v", op, req, r.Code, r.Body, want)
	}
}

// query runs a query that must succeed.
func query[A, Q any](c *testCatalog, op uint8, req Q) A {
	c.T.Helper()
	return must[A](c, c.Query(Call(op, req)))
}

func must[A any](c *testCatalog, r fsm.Result) A {
	c.T.Helper()
	a, code := decodeResult[A](c, r)
	if code != fsm.OK {
		c.T.Fatalf("rejected: %v %s", r.Code, r.Body)
	}
	return a
}

func decodeResult[A any](c *testCatalog, r fsm.Result) (a A, code fsm.Code) {
	c.T.Helper()
	if r.Code != fsm.OK {
		return a, r.Code
	}

	a, err := Decode[A](r.Body)
	if err != nil {
		c.T.Fatalf("decode the result: %v", err)
	}
	return a, fsm.OK
}

// read calls f with a view of the catalog's keys and returns its result. It fails the test on an error.
func read[A any](c *testCatalog, f func(kv.Reader) (A, error)) A {
	c.T.Helper()
	v := c.View()
	defer v.Close()

	a, err := f(View(v))
	if err != nil {
		c.T.Fatalf("read: %v", err)
	}
	return a
}

func (c *testCatalog) topology() Topology {
	c.T.Helper()
	return query[Topology](c, OpTopology, Empty{})
}

func (c *testCatalog) assignments(client string) []Assignment {
	c.T.Helper()
	return read(c, func(r kv.Reader) ([]Assignment, error) { return AssignmentsOf(r, client) })
}

// changes returns the changes after a revision.
func (c *testCatalog) changes(since uint64) (list []Change, revision uint64, err error) {
	v := c.View()
	defer v.Close()
	return Changes(View(v), since)
}

func samplePolicy(name string) Policy {
	return Policy{
		Name: name, Algorithm: "token_bucket", Rate: 100, WindowMS: 1000, Burst: 100, Active: true, Rollout: 100,
		Scope: "client", OnUnavailable: "local",
	}
}

func (c *testCatalog) create(name string) Policy {
	c.T.Helper()
	return mustApply[Policy](c, OpCreatePolicy, PolicyEdit{Policy: samplePolicy(name), Actor: "tester"})
}

// manyClients returns n client ids in the order in which the catalog stores them.
func manyClients(n int) []string {
	list := make([]string, n)
	for i := range list {
		list[i] = fmt.Sprintf("client-%06d", i)
	}
	return list
}

// assignMany assigns clients, with several commands if necessary.
func (c *testCatalog) assignMany(policy string, clients []string) {
	c.T.Helper()
	for len(clients) > 0 {
		n := min(len(clients), MaxAssign)
		mustApply[uint32](c, OpAssign, Assign{Policy: policy, Clients: clients[:n]})
		clients = clients[n:]
	}
}

func equal(t testing.TB, what string, got, want any) {
	t.Helper()
	if g, w := fmt.Sprintf("%+v", got), fmt.Sprintf("%+v", want); g != w {
		t.Errorf("%s: %s, want %s", what, g, w)
	}
}
