package holdfasttest_test

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

var shared *holdfasttest.Cluster

func TestMain(m *testing.M) {
	os.Exit(holdfasttest.Main(m, 1, func(c *holdfasttest.Cluster) { shared = c }))
}

func TestAdvanceRejectsSharedCluster(t *testing.T) {
	defer func() {
		if got := fmt.Sprint(recover()); !strings.Contains(got, "give this test its own with Start") {
			t.Errorf("Advance ended with %q, want the advice to use Start", got)
		}
	}()
	shared.Advance(time.Second)
}

func TestNameIsNewAndValidForEveryDataType(t *testing.T) {
	t.Run("a subtest with a long name, spaces & Ümlauts", func(t *testing.T) {
		a := api{Cluster: shared, t: t}
		name := holdfasttest.Name(t)
		if other := holdfasttest.Name(t); other == name {
			t.Errorf("got the name %s twice", name)
		}

		a.call("POST /policies", `{"name": %q, "algorithm": "token_bucket", "rate_limit": 1, "time_window": 60}`, name)
		a.call("POST /sessions", `{"user_id": %q}`, name)
		a.call("POST /links", `{"long_url": "https://example.com", "alias": %q}`, name)
		a.call("PUT /flags/"+name+"/"+name, `{"variants": {"on": true}, "defaultVariant": "on", "state": "ENABLED"}`)
		a.call("POST /queues/"+name+"/tasks", `{"type": %q}`, name)
		a.call("POST /counters/"+name+"/add", `{}`)
		a.call("PUT /templates/"+name, `{"category": %q, "channels": ["in_app"], "content": [{"title": "Hello", "body": "Hi"}]}`, name)
		a.call("PUT /spaces/"+name, `{}`)
		a.call("PUT /activity/"+name, `{}`)
		a.call("PUT /metric-databases/"+name, `{}`)
		a.call("POST /import/prometheus", "%s 1\n", name)
		a.call("PUT /suggest/"+name+"/settings", `{}`)
	})
}
