package main

import (
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"path/filepath"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/storage"
)

// bytesPerCounter returns the size of a rate-limit counter on disk.
func bytesPerCounter(ctx context.Context, dir string) (float64, error) {
	return bytesStored(ctx, filepath.Join(dir, "counters"), limits.Type(), limits.OpTake, manyKeys, func(i int) []byte {
		req := limits.TakeRequest{Weight: 1, Limits: []limits.Limit{{
			Policy: 1, Params: limits.Params{Algorithm: limits.TokenBucket, Rate: 100, Burst: 100, Window: 3_600_000},
		}}}
		sum := sha256.Sum256(binary.BigEndian.AppendUint64(nil, uint64(i)))
		copy(req.Limits[0].Key[:], sum[:])
		return req.Append(nil)
	})
}

// bytesPerSession returns the size of a session on disk.
func bytesPerSession(ctx context.Context, dir string) (float64, error) {
	const hour = 3600 * 1000
	return bytesStored(ctx, filepath.Join(dir, "sessions"), sessions.Type(), sessions.OpCreate, manyKeys, func(i int) []byte {
		sum := sha256.Sum256(binary.BigEndian.AppendUint64(nil, uint64(i)))
		req := sessions.CreateRequest{
			User: sessions.NewUserKey(binary.BigEndian.Uint16(sum[:]), strconv.Itoa(i)), Kind: sessions.Web, IdleTimeout: hour / 2, AccessTTL: 12 * hour,
			Access: sum, Device: binary.BigEndian.Uint64(sum[8:]),
			Profile: append(sum[:], strings.Repeat("p", 40)...), // the size of a typical profile; about half is incompressible
		}
		return req.Append(nil)
	})
}

// bytesPerLink returns the size of a link on disk, with its URL and without clicks. Each user has 100 links.
func bytesPerLink(ctx context.Context, dir string, n int) (float64, error) {
	return bytesStored(ctx, filepath.Join(dir, "links"), links.Type(), links.OpInsert, n, func(i int) []byte {
		req := pb.Insert{Link: &pb.Link{ShortCode: shortCodeOf(i), LongUrl: longURL(i), UserId: "user-" + strconv.Itoa(i/100)}}
		body, _ := req.MarshalVT() // never fails
		return body
	})
}

// shortCodeOf returns the short code of link i. Codes are deterministic, but look random.
func shortCodeOf(i int) string {
	sum := sha256.Sum256(binary.BigEndian.AppendUint64(nil, uint64(i)))
	return base64.RawURLEncoding.EncodeToString(sum[:])[:7]
}

// bytesStored applies the given number of commands to a state machine in dir, and returns the disk bytes per command after compaction.
// request returns the body of command i.
func bytesStored(ctx context.Context, dir string, typ fsm.Type, op uint8, commands int, request func(i int) []byte) (float64, error) {
	const batch = 500
	engine, err := storage.Open(storage.Options{Dir: dir})
	if err != nil {
		return 0, err
	}
	defer engine.Close()

	registry, err := fsm.New(typ)
	if err != nil {
		return 0, err
	}

	shard := engine.Shard(1)
	machine, err := fsm.Open(registry, shard)
	if err != nil {
		return 0, err
	}

	const start = 1_700_000_000_000
	for i := 0; i < commands; i += batch {
		f := fsm.Frame{Calls: make([]fsm.Call, min(batch, commands-i))}
		for j := range f.Calls {
			f.Calls[j] = fsm.Call{Type: typ.ID, Op: op, Body: request(i + j)}
		}

		e := fsm.Entry{Kind: fsm.Commands, Level: fsm.Level, Time: fsm.Time(start + i/100), Frames: []fsm.Frame{f}}
		if _, err := machine.Apply([]fsm.LogEntry{{Index: uint64(i/batch + 1), Term: 1, Data: e.Append(nil)}}); err != nil {
			return 0, err
		}
	}

	if err := machine.Flush(); err != nil {
		return 0, err
	}
	if err := shard.Compact(ctx); err != nil {
		return 0, err
	}

	size, err := shard.Size()
	return float64(size) / float64(commands), err
}
