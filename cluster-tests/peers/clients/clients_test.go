// Package clients runs third-party clients and tools against real Holdfast processes: OpenFeature providers, beanstalkd, Redis, SQS,
// tus and Segment clients, Prometheus, DuckDB and others. It also checks the queries of the shipped alerts and dashboards.
package clients

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// expect evaluates a flag with each client, and returns an error for every result that differs from want.
func expect(clients []client, flag, user string, fallback any, want evalResult) (err error) {
	for _, c := range clients {
		if got := c.evaluate(flag, user, fallback); got != want {
			err = errors.Join(err, fmt.Errorf("%s, %s for %s: got %+v, want %+v", c.name, flag, user, got, want))
		}
	}
	return err
}

func without(clients []client, name string) []client {
	return slices.DeleteFunc(slices.Clone(clients), func(c client) bool { return c.name == name })
}

func TestRealClients(t *testing.T) {
	packages := installNodeProviders(t)
	nodes := startCluster(t)
	victim := nodes[0]
	survivor := nodes[1]

	document, err := os.ReadFile("testdata/flags.json")
	if err != nil {
		t.Fatal(err)
	}

	write := func(t *testing.T, path string, body map[string]string) {
		eventually(t, path, func() error { return survivor.call(http.MethodPost, "/api/v1/"+path+"?env=prod", body, new(any)) })
	}
	apply := func(t *testing.T, replacements ...string) {
		write(t, "flag-sets/shop/apply", map[string]string{"document": strings.NewReplacer(replacements...).Replace(string(document))})
	}
	apply(t)

	balancer := &node{GRPC: startBalancer(t, victim.GRPC, nodes[2].GRPC), HTTP: startBalancer(t, victim.HTTP, nodes[2].HTTP)}
	direct := slices.Concat(goClients(t, survivor), nodeClients(t, packages, survivor))
	balanced := slices.Concat(goClients(t, balancer), nodeClients(t, packages, balancer))
	all := slices.Concat(direct, balanced)

	converge := func(t *testing.T, flag, user string, fallback any, want string) {
		t.Helper()
		eventually(t, "wait for all clients", func() error { return expect(all, flag, user, fallback, evalResult{Value: want}) })
	}
	converge(t, "banner", "ann", "", `"first"`)

	t.Run("values and errors", func(t *testing.T) { checkValues(t, all) })
	t.Run("changes replace cached values", func(t *testing.T) {
		apply(t, "first", "second", `["ann"]`, `["ann", "eve"]`)
		converge(t, "banner", "ann", "", `"second"`)
		converge(t, "beta", "eve", false, "true")
	})
	t.Run("no evaluation fails while another node is killed", func(t *testing.T) {
		defer keepEvaluating(t, direct)()
		victim.Kill()
		apply(t, "first", "third") // retries until the surviving nodes have elected a leader
	})
	t.Run("clients of the killed node go on behind a balancer", func(t *testing.T) {
		converge(t, "banner", "ann", "", `"third"`)
		converge(t, "beta", "eve", true, "false")
		checkValues(t, all)
	})
	t.Run("a kill switch reaches dependent flags", func(t *testing.T) {
		write(t, "flags/shop/base/kill", map[string]string{})
		converge(t, "base", "ann", true, "false")
		converge(t, "child", "ann", true, "false")
	})
	t.Run("the last node responds without a leader", func(t *testing.T) {
		defer keepEvaluating(t, direct)()
		nodes[2].Kill()

		eventually(t, "wait for the loss of the leader", func() error {
			// /readyz does not tell: a node stays ready if its peers are not running.
			type replica struct{ State string }
			var status struct {
				Shards []struct{ Replicas []replica }
			}
			if err := survivor.call(http.MethodGet, "/api/v1/cluster", nil, &status); err != nil {
				return err
			}

			for _, shard := range status.Shards { // includes the catalog
				if !slices.Contains(shard.Replicas, replica{"candidate"}) {
					return fmt.Errorf("got the replicas %v, want a candidate", shard.Replicas)
				}
			}
			return nil
		})
	})
}

// keepEvaluating repeatedly evaluates a flag that providers do not cache. The returned function evaluates the flag one last
// time, and fails the test if any result was wrong.
func keepEvaluating(t *testing.T, clients []client) (stop func()) {
	stopping := make(chan struct{})
	result := make(chan error)
	evaluate := func() error { return expect(clients, "beta", "ann", false, evalResult{Value: "true"}) }
	go func() {
		for {
			select {
			case <-stopping:
				result <- evaluate()
				return
			case <-time.After(10 * time.Millisecond):
			}

			if err := evaluate(); err != nil {
				result <- err
				return
			}
		}
	}()

	return func() {
		close(stopping)
		if err := <-result; err != nil {
			t.Error(err)
		}
	}
}

func checkValues(t *testing.T, clients []client) {
	err := errors.Join(
		expect(clients, "base", "ann", false, evalResult{Value: "true"}),
		expect(clients, "child", "ann", false, evalResult{Value: "true"}),
		expect(clients, "beta", "ann", false, evalResult{Value: "true"}),
		expect(clients, "beta", "bob", true, evalResult{Value: "false"}),
		expect(clients, "rolled", "bob", false, evalResult{Value: "true"}),
		expect(clients, "size", "ann", 9, evalResult{Value: "0"}),
		expect(clients, "ratio", "ann", 9.5, evalResult{Value: "0.5"}),
		expect(clients, "theme", "ann", map[string]any{}, evalResult{Value: `{"shades":[1,2]}`}),
		expect(clients, "missing", "ann", true, evalResult{"true", "FLAG_NOT_FOUND"}),
		expect(clients, "beta", "ann", "text", evalResult{`"text"`, "TYPE_MISMATCH"}),
	)

	// A disabled flag returns the application's default, and is not an error (open-feature/java-sdk-contrib#1850).
	for _, fallback := range []bool{true, false} {
		for _, c := range clients {
			want := evalResult{Value: strconv.FormatBool(fallback)}
			if c.name == "Node ofrep" { // this version of the provider does not support responses without a value
				want.Code = "GENERAL"
			}
			err = errors.Join(err, expect([]client{c}, "paused", "ann", fallback, want))
		}
	}

	// In in-process mode, the Node.js provider uses the fractional split of flagd 0.15. It assigns users to different variants
	// than the other providers, so it is left out of this comparison.
	for i := range 10 {
		user := "user" + strconv.Itoa(i)
		want := evalResult{Value: clients[0].evaluate("split", user, "").Value}
		err = errors.Join(err, expect(without(clients, "Node in-process"), "split", user, "", want))
	}

	if err != nil {
		t.Error(err)
	}
}
