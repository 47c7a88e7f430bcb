package scsstore_test

import (
	"context"
	"encoding/binary"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

// A web application runs in two processes on a real cluster while the leader of the session's shard stops. All users
// stay logged in, no saved data is lost, and a user who logs out stays logged out.
func TestWebApplicationSurvivesLeaderFailure(t *testing.T) {
	cluster := holdfasttest.Start(t, 3)
	all := cluster.Client().Sessions()
	other := cluster.Client().Sessions()
	one := newApp(t, all, &scsstore.Options{UserKey: "user"})
	two := newApp(t, other, &scsstore.Options{UserKey: "user"})

	alice := browser(t)
	bob := browser(t)
	get(t, alice, one.URL+"/login?user=alice")
	get(t, bob, one.URL+"/login?user=bob")
	cookies := alice.Jar.Cookies(mustURL(t, one.URL))

	leader := leaderOf(t, cluster, cookies[0].Value)
	stopped := make(chan struct{})
	for n := 1; ; n++ {
		if n == 10 {
			go func() {
				defer close(stopped)
				cluster.StopNode(leader)
			}()
		}

		if status, text := get(t, alice, one.URL+"/count"); status != http.StatusOK || text != strconv.Itoa(n) {
			t.Fatalf("request %d got %d %q", n, status, text)
		}

		if n > 100 {
			select {
			case <-stopped:
			default:
				continue
			}
			break
		}
	}
	for b, want := range map[*http.Client]string{alice: "alice", bob: "bob"} {
		if _, user := get(t, b, one.URL+"/whoami"); user != want {
			t.Errorf("%q is logged in, want %q", user, want)
		}
	}

	// One of alice's requests is still running in the first process while she logs out in the second one.
	finish := one.startSlowRequests(t, alice, 1)
	secondBrowser := browser(t)
	secondBrowser.Jar.SetCookies(mustURL(t, two.URL), cookies)
	if _, user := get(t, secondBrowser, two.URL+"/whoami"); user != "alice" {
		t.Fatalf("in the other process %q is logged in", user)
	}
	get(t, secondBrowser, two.URL+"/logout")
	cluster.StartNode(leader)
	if late := finish()[0]; late.status != http.StatusOK || len(late.cookies) != 0 {
		t.Errorf("the late request got %d and cookies %v", late.status, late.cookies)
	}
	again := browser(t)
	again.Jar.SetCookies(mustURL(t, one.URL), cookies)
	if _, user := get(t, again, one.URL+"/whoami"); user != "" {
		t.Errorf("%q is logged in again", user)
	}
	users := make(map[string]bool)
	err := one.manager.Iterate(t.Context(), func(ctx context.Context) error {
		users[one.manager.GetString(ctx, "user")] = true
		return nil
	})
	if err != nil || len(users) != 1 || !users["bob"] {
		t.Errorf("there are sessions of %v, %v", users, err)
	}
	for user, want := range map[string]int{"alice": 0, "bob": 1} {
		if list, err := client.Collect(all.List(t.Context(), user)); err != nil || len(list) != want {
			t.Errorf("%s has %d sessions, %v; want %d", user, len(list), err, want)
		}
	}
}

// leaderOf returns the index of the node that leads the shard in which the token's session is stored.
func leaderOf(t *testing.T, cluster *holdfasttest.Cluster, token string) int {
	t.Helper()
	key := sessions.KeyOf(token)

	slot := binary.BigEndian.Uint16(key[:])
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		n := processtest.Of(cluster, 0).Node
		for _, s := range n.Topology().Shards {
			if slot < s.First || slot > s.Last {
				continue
			}

			leader, _, _ := n.Leader(s.ID)
			for i := range 3 {
				if processtest.Of(cluster, i).Node.ID() == leader {
					return i
				}
			}
		}
	}

	t.Fatal("the shard has no leader")
	return 0
}
