package guard_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
)

const path = "/api/v1/flags/p/f"

type cluster struct {
	*servetest.Cluster
	t *testing.T
}

func run(t *testing.T, test func(cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, flags.Type)
		defer c.Close()
		test(cluster{c, t})
	})
}

func (c cluster) put(versions ...string) {
	c.t.Helper()
	for _, v := range versions {
		definition := `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"on","description":"` + v + `"}`
		if _, err := pb.NewFlagsClient(c.Conn).Put(c.t.Context(), &pb.PutRequest{Project: "p", Key: "f", Definition: definition}); err != nil {
			c.t.Fatal(err)
		}
		time.Sleep(time.Second)
	}
}

func (c cluster) post(suffix, body string) map[string]any {
	c.t.Helper()
	status, r := c.REST("POST", path+suffix, body)
	if status != 200 {
		c.t.Errorf("%s: got %d %v, want 200", suffix, status, r)
	}
	return r
}

func (c cluster) alert(query, body, action, version string) {
	c.t.Helper()
	r := c.post("/guard"+query, body)
	flag, err := pb.NewFlagsClient(c.Conn).Get(c.t.Context(), &pb.GetRequest{Project: "p", Key: "f"})
	if r["action"] != action || !strings.Contains(flag.GetDefinition(), version) || (action == "kill" && flag.KilledVariant != "off") {
		c.t.Errorf("%s: got %v and %v, %v, want %s and %s", body, r, flag, err, action, version)
	}
}

func firing(name string) string {
	return fmt.Sprintf(`{"status":"firing","alerts":[{"status":"firing","labels":{"alertname":%q},"startsAt":%q}]}`, name, time.Now().Format(time.RFC3339))
}

func TestRepeatedAlertsRollBackOnce(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2", "v3")
		var alerts sync.WaitGroup
		for range 8 {
			alerts.Go(func() { c.post("/guard", firing("Errors")) })
		}
		alerts.Wait()
		c.alert("", "", "none", "v2")
		h, err := pb.NewFlagsClient(c.Conn).History(c.t.Context(), &pb.HistoryRequest{Project: "p", Key: "f"})
		if len(h.GetChanges()) != 4 || h.Changes[0].Action != "guard" || h.Changes[0].Reason != "alert Errors" {
			c.t.Errorf("got %v, %v, want one entry of the guard", h, err)
		}
		c.post("/kill", `{}`)
		c.post("/kill", `{"lift":true}`)
		c.alert("", "", "none", "v2")
	})
}

func TestAnAlertUndoesNeitherAFixNorARevert(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2")
		old := firing("Errors")
		c.alert("", old, "revert", "v1")
		c.put("fix")
		c.alert("", old, "none", "fix")
		c.alert("", firing("Errors"), "revert", "v1")
		c.put("v4")
		c.post("/revert", `{}`)
		c.alert("", "", "none", "v1")
	})
}

func TestOnlyFiringAlertsAct(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1", "v2")
		for _, body := range []string{`{"title":1,"status":"resolved"}`, `{"state":"OK"}`, `{"alerts":[{"status":"resolved"}]}`, firing("TestAlert")} {
			c.alert("", body, "none", "v2")
		}
		for query, want := range map[string]int{"environment=test": 400, "action=undo": 400, "env=%zz": 400, "env=test": 404} {
			if got, r := c.REST("POST", path+"/guard?"+query, ""); got != want {
				c.t.Errorf("%s: got %d %v, want %d", query, got, r, want)
			}
		}
		c.alert("", "the shop is down", "revert", "v1")
	})
}

func TestTheGuardKillsOnRequestOrWithoutAPreviousDefinition(t *testing.T) {
	run(t, func(c cluster) {
		c.put("v1")
		old := firing("Errors")
		c.alert("", old, "kill", "v1")
		c.alert("", "", "none", "v1")
		c.post("/kill", `{"lift":true}`)
		c.alert("", old, "none", "v1")
		c.put("v2")
		c.alert("?action=kill", firing("Errors"), "kill", "v2")
	})
}
