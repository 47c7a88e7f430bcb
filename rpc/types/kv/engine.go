package kv

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// quotaSetting has at most one value, named quotaName. Without it, the default quota applies.
var quotaSetting = serve.SettingKind[pb.Quota, *pb.Quota]{
	Name:     "key-value quota",
	Validate: func(q *pb.Quota) bool { return q.QuotaBytes >= 0 && q.QuotaBytes <= quota.MaxBytes },
}

const quotaName = "all"

const (
	// A node measures the usage at most every measureInterval, plus measureIntervalPerShard for each shard that it has to query.
	measureInterval, measureIntervalPerShard = time.Second, 10 * time.Millisecond
	measureTimeout                           = 2 * time.Second
)

// Engine encodes the transactions that this node sends in any protocol, and enforces the byte quota on them. It is safe for concurrent use.
//
// The node only tells each transaction how many bytes are left, and the shard rejects one that needs more. A write therefore never
// waits for a measurement, as it can with quota.Tracker, and overwriting an entry needs no free quota. Concurrent writes can exceed
// the quota by what they add between two measurements.
type Engine struct {
	node    serve.Node
	setting *serve.Settings[pb.Quota, *pb.Quota]
	// used is the last measurement plus what this node's transactions have added since, in bytes.
	used atomic.Int64
	// stale asks for a measurement.
	stale sleep.Wakeup
}

func openEngine(env serve.Env) (*Engine, error) {
	setting, err := quotaSetting.Open(env)
	if err != nil {
		return nil, err
	}

	e := &Engine{node: env.Node, setting: setting, stale: sleep.NewWakeup()}
	gauge := func(name, help string, value func() int64) {
		env.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return float64(value()) }))
	}
	gauge("holdfast_kv_used_bytes", "Size of all key-value entries, as this node last saw it.", e.used.Load)
	gauge("holdfast_kv_quota_bytes", "Quota of all key-value entries; 0 means no limit.", e.limit)

	env.Go(e.keepMeasuring)
	return e, nil
}

// limit returns the quota in bytes, or 0 if there is none.
func (e *Engine) limit() int64 {
	if s, ok := e.setting.Get(quotaName); ok {
		return s.Value.QuotaBytes
	}
	return quota.DefaultInCluster
}

// Call returns the call that executes a transaction within the quota. It sets t.MaxGrowth.
func (e *Engine) Call(t *pb.Transaction) fsm.Call {
	op := kv.OpFor(t.Actions)
	if op == kv.OpWrite {
		e.stale.Signal()

		// Far from the quota, no transaction can reach it, and the field would only lengthen the log.
		limit := e.limit()
		if free := limit - e.used.Load(); limit != 0 && free < 2*sizes.MaxFrame {
			t.MaxGrowth = new(max(free, 0))
		}
	}

	body, _ := t.MarshalVT() // fails only if t is modified concurrently
	return fsm.Call{Type: pb.TypeID, Op: op, Body: body}
}

// Outcomes decodes the result of a call from Call, and counts its change of the usage.
func (e *Engine) Outcomes(d serve.StepResult) (*pb.Outcomes, error) {
	if err := d.Err(); err != nil {
		return nil, err
	}

	result := &pb.Outcomes{}
	if err := result.UnmarshalVT(d.Body); err != nil {
		return nil, err
	}

	if result.Growth != 0 && !d.Replayed {
		e.used.Add(result.Growth)
		e.stale.Signal() // a measurement in progress may overwrite the estimate without this write
	}
	return result, nil
}

// keepMeasuring measures the usage whenever the estimate could matter, until ctx is done.
func (e *Engine) keepMeasuring(ctx context.Context) {
	measuredLimit := int64(quota.DefaultInCluster)
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.stale:
		case <-time.After(measureInterval):
			// An idle node measures only near the quota, or if the quota has changed. Its next write would be misjudged otherwise.
			if limit := e.limit(); limit == measuredLimit && (limit == 0 || e.used.Load() < limit/2) {
				continue
			}
		}

		limit := e.limit()
		measuring, cancel := context.WithTimeout(ctx, measureTimeout)
		if _, err := e.measure(measuring); err == nil { // while a shard is unavailable, the estimate stays in use
			measuredLimit = limit
		}
		cancel()

		interval := measureInterval
		if t := e.node.Topology(); t != nil {
			interval += time.Duration(len(t.Shards)) * measureIntervalPerShard
		}
		if sleep.For(ctx, interval) != nil {
			return
		}
	}
}

// measure sums the usage of all shards, and replaces the estimate.
func (e *Engine) measure(ctx context.Context) (*pb.Usage, error) {
	total := &pb.Usage{QuotaBytes: e.limit()}
	err := serve.EachShard(ctx, e.node, fsm.Call{Type: pb.TypeID, Op: kv.OpUsage}, func(_ uint32, body []byte) error {
		var shard pb.StoredUsage
		err := shard.UnmarshalVT(body)
		total.Entries += shard.Entries
		total.UsedBytes += shard.Bytes
		return err
	})
	if err != nil {
		return nil, err
	}

	// Writes that raced with the queries may be missing until the next measurement. Adding them could count them twice, and so reject
	// writes that fit.
	e.used.Store(total.UsedBytes)
	return total, nil
}

func (e *Engine) getUsage(ctx context.Context, _ *pb.GetUsageRequest) (*pb.Usage, error) {
	if err := e.setting.CatchUp(ctx); err != nil {
		return nil, err
	}
	return e.measure(ctx)
}

func (e *Engine) setQuota(ctx context.Context, req *pb.SetQuotaRequest) (*pb.Quota, error) {
	if req.QuotaBytes == nil {
		return nil, serve.Invalidf("quota_bytes is required: use a number of bytes, or 0 for no limit")
	}
	if err := quota.Check(e.node, req.QuotaBytes); err != nil {
		return nil, err
	}

	stored, err := e.setting.Put(ctx, quotaName, &pb.Quota{QuotaBytes: *req.QuotaBytes}, serve.AnyRevision)
	e.stale.Signal()
	return stored.Value, err
}
