package kv

import (
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/anishathalye/porcupine"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv/resp"
	"github.com/holdfastdb/holdfast/fsm"
)

// kindRedis is the kind of violation for a Redis port that does not serve a healthy cluster's keys.
const kindRedis = "redis"

// Judge implements models.Judge. It only counts what porcupine will examine, so that a run fails if a kind of operation never succeeds.
func (l *RedisLoad) Judge(ops []history.Op, at models.ShardTimes) models.CheckResult {
	l.shardTimes = at

	var pipelined, transactions, acquired, denied int
	for _, op := range ops {
		in, ok := op.Input.(RedisOp)
		if !ok || op.Outcome != history.Definite {
			continue
		}

		isLock := slices.Contains(in.Commands[0], "PX")
		switch {
		case in.Transaction:
			transactions++
		case in.Pipelined:
			pipelined++
		case isLock && op.Output == resp.OK:
			acquired++
		case isLock:
			denied++
		}
	}

	return models.CheckResult{Examined: map[string]int{
		"Redis commands in pipelines":           pipelined,
		"Redis transactions":                    transactions,
		"locks acquired with SET NX PX":         acquired,
		"attempts to acquire a lock while held": denied,
	}}
}

// Sequences implements models.Sequencer. It must be called after Judge.
//
// Failed operations are left out, so any effect of one makes a later reply inexplicable.
func (l *RedisLoad) Sequences() models.LinearizabilitySpec {
	model := porcupine.NondeterministicModel{
		Init: func() []any { return []any{groupState{}} },
		Step: func(state, op, _ any) []any { return state.(groupState).step(op.(*history.Op), l.shardTimes) },
		DescribeOperation: func(input, _ any) string {
			op := input.(*history.Op)
			return fmt.Sprintf("%s -> %v (%s)", op.Input.Describe(), op.Output, op.Outcome)
		},
		DescribeState: func(state any) string { return fmt.Sprint(state.(groupState).entries) },
	}

	return models.LinearizabilitySpec{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(RedisOp)
			if !ok {
				return "", false
			}

			tag, _ := parseKey(in.Commands[0][1])
			mayHaveWritten := op.Outcome == history.Unknown && !in.isRead()
			return tag, op.Outcome == history.Definite || mayHaveWritten
		},
		Model: func(string, []*history.Op) (porcupine.Model, bool) { return model.ToModel(), true },
	}
}

func (op RedisOp) isRead() bool {
	return !slices.ContainsFunc(op.Commands, func(c resp.Command) bool { return c[0] != "GET" })
}

// interval is a range of shard times, with both ends included.
type interval struct{ earliest, latest fsm.Time }

// unbounded is the latest time of an interval if nothing is known about the clocks. A TTL can be added without overflow.
const unbounded fsm.Time = math.MaxInt64 / 2

// redisEntry is the state of a key. The zero value is an absent key.
type redisEntry struct {
	value string
	// expires bounds the expiry, since clients do not know at which shard time their command ran. It is zero if there is no expiry.
	expires interval
}

// groupState is the state of a group of keys, as Redis documents it.
type groupState struct {
	entries [keysPerGroup]redisEntry
	// lastSeq has the RedisOp.Seq of each client's latest acknowledged operation on each key. The operations of a pipeline overlap in
	// time, so linearizability alone would allow any order.
	lastSeq [numClients][keysPerGroup]int
	// reached is a shard time that must have passed, because a key has expired.
	reached fsm.Time
}

// step returns the states that are possible after op, or none if its reply is impossible. An operation with an unknown outcome is
// possible in any state: if it had no effect, porcupine places it at the end of the history.
func (s groupState) step(op *history.Op, at models.ShardTimes) (next []any) {
	now := interval{latest: unbounded}
	if at != nil {
		now.earliest, _ = at(op.Call)
		_, now.latest = at(op.Return)
	}
	if now.latest < s.reached {
		return nil
	}

	in := op.Input.(RedisOp)
	if op.Outcome == history.Definite && !s.advanceSeq(in) {
		return nil
	}

	for _, state := range s.afterExpiry(now) {
		reply := state.execute(in, now)
		if op.Outcome == history.Unknown || op.Output == reply {
			next = append(next, state)
		}
	}
	return next
}

// advanceSeq records an operation in lastSeq. It returns false if a later operation of the client has already used one of its keys.
func (s *groupState) advanceSeq(op RedisOp) bool {
	for _, command := range op.Commands {
		_, key := parseKey(command[1])
		if s.lastSeq[op.Client][key] > op.Seq {
			return false
		}
		s.lastSeq[op.Client][key] = op.Seq
	}
	return true
}

// afterExpiry returns the states that an operation may find at some time in now. Only a group's first key ever has an expiry.
func (s groupState) afterExpiry(now interval) (states []groupState) {
	expires := s.entries[0].expires
	if expires == (interval{}) {
		return []groupState{s}
	}

	if now.earliest <= expires.latest {
		states = append(states, s)
	}
	if now.latest >= expires.earliest {
		s.entries[0] = redisEntry{}
		s.reached = max(s.reached, expires.earliest)
		states = append(states, s)
	}
	return states
}

func (s *groupState) execute(op RedisOp, now interval) resp.Reply {
	var replies []resp.Reply
	for _, command := range op.Commands {
		_, key := parseKey(command[1])
		replies = append(replies, s.entries[key].execute(command, now))
	}

	if op.Transaction {
		return resp.Array(replies...)
	}
	return replies[0]
}

// execute implements the commands that RedisLoad sends. All its values are integers.
func (e *redisEntry) execute(command resp.Command, now interval) resp.Reply {
	old := e.reply()
	switch command[0] {
	case "GET":
		return old
	case "GETDEL":
		*e = redisEntry{}
		return old
	case "DEL", "DELIFEQ":
		if old == resp.Nil || (command[0] == "DELIFEQ" && e.value != command[2]) {
			return resp.Integer(0)
		}
		*e = redisEntry{}
		return resp.Integer(1)
	case "INCR":
		n, _ := strconv.ParseInt(e.value, 10, 64) // 0 for an absent key
		e.value = strconv.FormatInt(n+1, 10)
		return resp.Integer(n + 1)
	case "SET":
		return e.set(command[2], command[3:], now)
	}
	panic("the model has no command " + command[0])
}

func (e *redisEntry) set(value string, options []string, now interval) resp.Reply {
	old := e.reply()
	written := redisEntry{value: value}
	applies := true
	for i, option := range options {
		switch option {
		case "NX":
			applies = old == resp.Nil
		case "XX":
			applies = old != resp.Nil
		case "IFEQ":
			applies = old == resp.Bulk(options[i+1])
		case "PX":
			ttl, _ := strconv.Atoi(options[i+1])
			written.expires = interval{now.earliest + fsm.Time(ttl), now.latest + fsm.Time(ttl)}
		}
	}

	if applies {
		*e = written
	}

	switch {
	case slices.Contains(options, "GET"):
		return old
	case applies:
		return resp.OK
	}
	return resp.Nil
}

// reply returns the reply to a GET.
func (e *redisEntry) reply() resp.Reply {
	if e.value == "" {
		return resp.Nil
	}
	return resp.Bulk(e.value)
}
