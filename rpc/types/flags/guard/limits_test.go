package guard

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// fullNode simulates a cluster that has reached its storage limit for flags: it rejects the guard's reverts, but not its kills.
type fullNode struct{ serve.Node }

func (n fullNode) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	if body := calls[0].Body; bytes.Contains(body, []byte(guardAction)) && bytes.Contains(body, []byte("variants")) {
		return fsm.FrameOutcome{}, fsm.Errorf(fsm.Exhausted, "full")
	}
	return n.Node.Do(ctx, group, calls)
}

func TestGuardBoundsHistoryReadsAndKillsIfClusterIsFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, serve.Type{Catalog: flags.Definitions(), Open: func(serve.Env) (*serve.Service, error) { return &serve.Service{}, nil }})
		defer c.Close()

		table := new(serve.Table)
		defer table.Close()

		s, err := store.Open(serve.Env{Table: table, Node: fullNode{c}, Log: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}

		for _, value := range []string{"1", "2", "3"} {
			req := &pb.PutRequest{Project: "p", Key: "f", Definition: `{"state":"ENABLED","variants":{"off":` + value + `}}`}
			if _, err := s.Put(t.Context(), req, eval.Flag); err != nil {
				t.Fatal(err)
			}
		}

		g := New(s, nil)
		req := &pb.GetRequest{Project: "p", Key: "f"}
		if changes, err := g.history(t.Context(), req, time.Time{}); len(changes) != 1 {
			t.Errorf("got %v, %v, want the last change", changes, err)
		}

		if o, err := g.handle(t.Context(), req, alert{firing: true}, false); err != nil || o.Action != "kill" {
			t.Errorf("got %v, %v, want a kill", o, err)
		}
	})
}
