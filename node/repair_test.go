package node

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestRepairHandlerSkipIgnoresOnlyGoneAndRemovedNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		state := openMemState(t)
		putRow(t, state.Shard(1), []byte{counterType, 0}, []byte("not a number"))
		m := openLoneReplica(t, 1, state, true)
		mustSucceed(t, m.AddLearner(t.Context(), "b/1"))
		mustSucceed(t, m.AddLearner(t.Context(), "c/1"))

		// The corrupt row halts the leader. Neither learner responds.
		if err := incrementCounter(t.Context(), m); m.Halted() == nil {
			t.Fatalf("the replica has not halted; the proposal returned %v", err)
		}

		topology := threeNodes()
		topology.Nodes[1].State = catalog.Removed
		h := &repairHandler{group: groupsOf(m), topology: func() *catalog.Topology { return topology }}
		skip := func(gone ...string) (rejection string) {
			request, err := json.Marshal(skipRequest{Group: 1, Index: m.Halted().Index, Gone: gone})
			mustSucceed(t, err)

			// A rejection is not an error, because Node.Skip reports every error as an unknown outcome.
			response, err := h.serveSkip(t.Context(), request)
			mustSucceed(t, err)
			return string(response)
		}

		if rejection := skip(); !strings.Contains(rejection, "replica c/1") {
			t.Fatalf("rejection = %q, want one that mentions replica c/1", rejection)
		}
		if rejection := skip("c"); rejection != "" || m.HasHalted() {
			t.Errorf("with c gone: rejection = %q, halted = %t; want a resumed replica", rejection, m.HasHalted())
		}
	})
}

func TestRepairHandlerResetTimeRequiresLeaderWithCorrectClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := openLoneReplica(t, 1, openMemState(t), true)
		clockWrong := true
		h := &repairHandler{log: slog.New(slog.DiscardHandler), group: groupsOf(m), clockWrong: func() bool { return clockWrong }}
		reset := func(group uint64) error {
			_, err := h.serveResetTime(t.Context(), binary.AppendUvarint(nil, group))
			return err
		}

		before := m.Applied().Index
		wantErrorContaining(t, reset(1), "clock is wrong")

		clockWrong = false
		if err := reset(2); !errors.Is(err, fsm.ErrNotLeader) {
			t.Errorf("error without a local replica = %v, want ErrNotLeader", err)
		}

		_, err := h.serveResetTime(t.Context(), nil)
		wantErrorContaining(t, err, "malformed")

		mustSucceed(t, reset(1))
		if got := m.Applied().Index - before; got != 1 {
			t.Errorf("applied %d entries, want only that of the accepted request", got)
		}
	})
}
