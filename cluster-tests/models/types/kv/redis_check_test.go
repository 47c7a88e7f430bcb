package kv

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv/resp"
	"github.com/holdfastdb/holdfast/fsm"
)

// event is an operation of a hand-written history. Times are in milliseconds. Semicolons separate the commands of a transaction, and
// their keys are a and b. An empty reply means an unknown outcome.
type event struct {
	client    int
	call, end time.Duration
	commands  string
	reply     resp.Reply
}

func (e event) op(seq int) history.Op {
	in := RedisOp{Client: e.client, Seq: seq, Transaction: strings.Contains(e.commands, ";")}
	for text := range strings.SplitSeq(e.commands, ";") {
		command := strings.Fields(text)
		command[1] = (&group{tag: "test"}).key(int(command[1][0] - 'a'))
		in.Commands = append(in.Commands, command)
	}

	op := history.Op{Process: fmt.Sprint(e.client), Call: e.call * time.Millisecond, Return: e.end * time.Millisecond, Input: in}
	switch {
	case e.reply == "":
		op.Return = time.Hour
	case e.reply.IsError():
		op.Outcome = history.Failed
	default:
		op.Outcome = history.Definite
		op.Output = e.reply
	}
	return op
}

func isLinearizable(events []event) bool {
	var ops []history.Op
	for i, e := range events {
		ops = append(ops, e.op(i+1))
	}

	load := NewRedisLoad(nil)
	load.Judge(ops, func(d time.Duration) (earliest, latest fsm.Time) {
		now := fsm.Time(1_000_000 + d.Milliseconds())
		return now - 100, now + 100
	})
	return len(check.Porcupine(ops, check.Sampling{LinearizabilitySpec: load.Sequences()}).Violations) == 0
}

// Each history is checked twice, with a right and with a wrong reply to its last operation.
func TestRedisCheckAcceptsOnlyPossibleReplies(t *testing.T) {
	set := event{0, 0, 1, "SET a 10", resp.OK}
	lock := event{0, 0, 1, "SET a 10 NX PX 1000", resp.OK}
	tests := map[string]struct {
		events []event
		wrong  resp.Reply
	}{
		"lost write":           {[]event{set, {1, 2, 3, "GET a", "$10"}}, resp.Nil},
		"lost deletion":        {[]event{set, {0, 2, 3, "DEL a", ":1"}, {1, 4, 5, "GET a", resp.Nil}}, "$10"},
		"ignored condition":    {[]event{set, {1, 2, 3, "SET a 20 IFEQ 11", resp.Nil}}, resp.OK},
		"effect of an error":   {[]event{set, {0, 2, 3, "SET a 20", "-OOM"}, {1, 4, 5, "GET a", "$10"}}, "$20"},
		"repeated increment":   {[]event{set, {0, 2, 3, "INCR a", ""}, {1, 4, 5, "GET a", "$11"}}, "$12"},
		"unknown, no effect":   {[]event{set, {0, 2, 3, "INCR a", ""}, {1, 4, 5, "GET a", "$10"}}, resp.Nil},
		"read that goes back":  {[]event{set, {0, 2, 3, "INCR a", ""}, {1, 4, 5, "GET a", "$11"}, {2, 6, 7, "GET a", "$11"}}, "$10"},
		"reordered writes":     {[]event{set, {0, 0, 1, "SET a 20", resp.OK}, {1, 2, 3, "GET a", "$20"}}, "$10"},
		"read overtakes write": {[]event{set, {0, 0, 1, "GET a", "$10"}}, resp.Nil},
		"half a transaction": {
			[]event{{0, 0, 1, "INCR a; INCR b", ""}, {1, 2, 3, "GET a", "$1"}, {1, 4, 5, "GET b", "$1"}}, resp.Nil,
		},
		"transaction not isolated": {
			[]event{{0, 0, 9, "INCR a; INCR b", resp.Array(":1", ":1")}, {1, 1, 8, "GET a; GET b", resp.Array(resp.Nil, resp.Nil)}}, resp.Array("$1", resp.Nil),
		},
		"two owners of a lock":    {[]event{lock, {1, 700, 701, "SET a 20 NX PX 1000", resp.Nil}}, resp.OK},
		"lock that never expires": {[]event{lock, {1, 1300, 1301, "SET a 20 NX PX 1000", resp.OK}}, resp.Nil},
		"release by another":      {[]event{lock, {1, 2, 3, "DELIFEQ a 20", ":0"}}, ":1"},
		"early expiry behind an unknown outcome": {
			[]event{lock, {2, 2, 3, "DELIFEQ a 30", ""}, {1, 700, 701, "SET a 20 NX PX 1000", resp.Nil}}, resp.OK,
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			last := &test.events[len(test.events)-1]
			if !isLinearizable(test.events) {
				t.Errorf("the reply %q was rejected, want it accepted", last.reply)
			}

			last.reply = test.wrong
			if isLinearizable(test.events) {
				t.Errorf("the reply %q was accepted, want a violation", last.reply)
			}
		})
	}
}
