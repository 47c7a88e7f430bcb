// Package clients tests OpenFeature's providers, clients of beanstalkd, and the queries of alerts and dashboards against
// real processes.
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

// expect returns an error for each client whose result differs from the expected one.
func expect(clients []client, flag, user string, fallback any, want answer) (err error) {
	for _, c := range clients {
		if got := c.ask(flag, user, fallback); got != want {
			err = errors.Join(err, fmt.Errorf("%s, %s for %s: got %+v, want %+v", c.name, flag, user, got, want))
		}
	}
	return err
}

func without(clients []client, name string) []client {
	return slices.DeleteFunc(slices.Clone(clients), func(c client) bool { return c.name == name })
}

func TestRealClients(t *testing.T) {
	packages := installNode(t)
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

	balancer := &node{GRPC: balance(t, victim.GRPC, nodes[2].GRPC), HTTP: balance(t, victim.HTTP, nodes[2].HTTP)}
	direct := slices.Concat(goClients(t, survivor), nodeClients(t, packages, survivor))
	balanced := slices.Concat(goClients(t, balancer), nodeClients(t, packages, balancer))
	all := slices.Concat(direct, balanced)
	converge := func(t *testing.T, flag, user string, fallback any, want string) {
		t.Helper()
		eventually(t, "wait for all clients", func() error { return expect(all, flag, user, fallback, answer{Value: want}) })
	}
	converge(t, "banner", "ann", "", `"first"`)

	t.Run("values and errors", func(t *testing.T) { checkValues(t, all) })
	t.Run("changes replace cached values", func(t *testing.T) {
		apply(t, "first", "second", `["ann"]`, `["ann", "eve"]`)
		converge(t, "banner", "ann", "", `"second"`)
		converge(t, "beta", "eve", false, "true")
	})
	t.Run("no evaluation fails while another node is killed", func(t *testing.T) {
		defer keepAsking(t, direct)()
		victim.kill()
		apply(t, "first", "third") // succeeds once the others have a leader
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
	t.Run("the last node answers without a leader", func(t *testing.T) {
		defer keepAsking(t, direct)()
		nodes[2].kill()

		eventually(t, "wait for the loss of the leader", func() error {
			if err := survivor.call(http.MethodGet, "/readyz", nil, new(any)); !strings.Contains(fmt.Sprint(err), "503 ") {
				return errors.New("the node is still ready")
			}
			return nil
		})
	})
}

// keepAsking evaluates a flag that providers do not cache, until stop is called and once more.
func keepAsking(t *testing.T, clients []client) (stop func()) {
	stopping := make(chan struct{})
	result := make(chan error)
	ask := func() error { return expect(clients, "beta", "ann", false, answer{Value: "true"}) }
	go func() {
		for {
			select {
			case <-stopping:
				result <- ask()
				return
			case <-time.After(10 * time.Millisecond):
			}

			if err := ask(); err != nil {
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
		expect(clients, "base", "ann", false, answer{Value: "true"}),
		expect(clients, "child", "ann", false, answer{Value: "true"}),
		expect(clients, "beta", "ann", false, answer{Value: "true"}),
		expect(clients, "beta", "bob", true, answer{Value: "false"}),
		expect(clients, "rolled", "bob", false, answer{Value: "true"}),
		expect(clients, "size", "ann", 9, answer{Value: "0"}),
		expect(clients, "ratio", "ann", 9.5, answer{Value: "0.5"}),
		expect(clients, "theme", "ann", map[string]any{}, answer{Value: `{"shades":[1,2]}`}),
		expect(clients, "missing", "ann", true, answer{"true", "FLAG_NOT_FOUND"}),
		expect(clients, "beta", "ann", "text", answer{`"text"`, "TYPE_MISMATCH"}),
	)

	// A disabled flag returns the application's default, and is not an error (open-feature/java-sdk-contrib#1850).
	for _, fallback := range []bool{true, false} {
		for _, c := range clients {
			want := answer{Value: strconv.FormatBool(fallback)}
			if c.name == "Node ofrep" { // this version does not support responses without a value
				want.Code = "GENERAL"
			}
			err = errors.Join(err, expect([]client{c}, "paused", "ann", fallback, want))
		}
	}

	// In in-process mode, the Node.js provider uses the fractional split of flagd 0.15.
	for i := range 10 {
		user := "user" + strconv.Itoa(i)
		want := answer{Value: clients[0].ask("split", user, "").Value}
		err = errors.Join(err, expect(without(clients, "Node in-process"), "split", user, "", want))
	}

	if err != nil {
		t.Error(err)
	}
}
