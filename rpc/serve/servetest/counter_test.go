package servetest_test

import (
	"context"
	"errors"
	"maps"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// These tests use a toy data type that stores counters. Their keys are single bytes, and key k has the slot k<<8.
const (
	counterType = 200
	opAdd       = 1  // increments counters and returns them
	opGet       = 64 // returns counters
	opList      = 65 // returns up to request[0] pairs of key and counter, starting at the key request[1:]
)

// Keys in shard 1. After its first split, low remains in shard 1, and high and top move to shard 4. Splitting shard 4 separates high from
// top.
const low, high, top = 1, 50, 80

type raw []byte

func (r raw) Append(dst []byte) []byte { return append(dst, r...) }

func (r *raw) Decode(b []byte) error {
	*r = b
	return nil
}

func slotOf(key byte) uint16 { return uint16(key) << 8 }

func call(op uint8, body ...byte) fsm.Call { return fsm.Call{Type: counterType, Op: op, Body: body} }

func read(get func([]byte) ([]byte, error), keys raw) (raw, error) {
	counts := make(raw, len(keys))
	for i := range keys {
		value, err := get(keys[i : i+1])
		if err != nil && !errors.Is(err, kv.ErrNotFound) {
			return nil, err
		}
		copy(counts[i:], value)
	}
	return counts, nil
}

func counters() fsm.Type {
	return fsm.Type{
		ID: counterType, Name: "counters",
		Slot: func(key, _ []byte) (uint16, bool) { return slotOf(key[0]), true },
		CallSlots: func(op uint8, request any) (fsm.SlotRange, bool) {
			keys := *request.(*raw)
			return fsm.OneSlot(slotOf(keys[0])).With(slotOf(keys[len(keys)-1])), op != opList
		},
		Ops: []fsm.Op{
			fsm.Command(opAdd, "add", func(tx *fsm.Tx, keys *raw) (raw, error) {
				counts, err := read(tx.Get, *keys)
				for i := range counts {
					counts[i]++
					tx.Set((*keys)[i:i+1], counts[i:i+1])
				}
				return counts, err
			}),
			fsm.PointOp(opGet, "get", func(v *fsm.View, keys *raw) (raw, error) { return read(v.Get, *keys) }),
			fsm.QueryOp(opList, "list", func(v *fsm.View, req *raw) (page raw, err error) {
				it, err := v.Iter((*req)[1:], nil)
				if err != nil {
					return nil, err
				}
				defer it.Close()

				for len(page) < 2*int((*req)[0]) && it.Next() {
					page = append(page, it.Key()[0], it.Value()[0])
				}
				return page, it.Err()
			}),
		},
	}
}

type fixture struct {
	*servetest.Cluster
	t *testing.T
	// replan, if set, replaces the keys of all operations in frames, to simulate a retry that is planned differently. An
	// empty list makes each operation a no-op placeholder.
	replan atomic.Pointer[raw]
}

func withFixture(t *testing.T, test func(*testing.T, *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &fixture{t: t}
		plan := func(req *pb.Op, _ serve.RequestIdentity) (serve.Step, error) {
			if keys := w.replan.Load(); keys != nil {
				req.Request = *keys
			}
			if len(req.Request) == 0 {
				return serve.Step{}, nil
			}
			return serve.Step{Slot: slotOf(req.Request[0]), Call: call(uint8(req.Method), req.Request...)}, nil
		}

		w.Cluster = servetest.New(t, nil, serve.Type{Area: access.Limits, State: counters(), Open: func(serve.Env) (*serve.Service, error) {
			return &serve.Service{Ops: []serve.Op{serve.Planned("Add", opAdd, serve.Write, serve.Traffic, plan), serve.Planned("Get", opGet, serve.Read, serve.Traffic, plan)}}, nil
		}})
		defer w.Close()
		test(t, w)
	})
}

func (w *fixture) add(ctx context.Context, shard uint32, keys []byte) error {
	out, err := w.Do(ctx, shard, []fsm.Call{call(opAdd, keys...)})
	if err == nil {
		_, err = serve.SingleResult(out)
	}
	return err
}

type counts map[byte]byte

func (c counts) add(_ uint32, page []byte) error {
	for i := 0; i < len(page); i += 2 {
		c[page[i]] += page[i+1]
	}
	return nil
}

// expect checks all counters of all shards.
func (w *fixture) expect(want counts) {
	w.t.Helper()
	got := make(counts)
	if err := serve.EachShard(w.t.Context(), w, call(opList, 255), got.add); err != nil || !maps.Equal(got, want) {
		w.t.Errorf("got the counters %v, %v; want %v", got, err, want)
	}
}
