// Package stats implements the service that reports click statistics. Shards store hourly and daily totals in UTC, and
// this package aggregates them for the range and time zone of a request.
package stats

import (
	"context"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/clicks"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// flushTimeout is how long a request waits for the clicks that this node has not committed yet.
const flushTimeout = time.Second

type service struct {
	node     serve.Node
	domains  *domains.Domains
	recorder *clicks.Recorder
}

// Ops returns the operations of the Statistics gRPC service.
func Ops(n serve.Node, ds *domains.Domains, r *clicks.Recorder) []serve.Op {
	s := &service{n, ds, r}
	return []serve.Op{
		serve.Handled("Stats", 0, serve.Read, serve.Traffic, s.stats).Filtered(),
		serve.Handled("StatsCSV", 0, serve.Read, serve.DataRead, s.statsCSV).Filtered(),
		serve.Handled("DeleteStats", 0, serve.Write, serve.DataChange, s.deleteStats).Filtered(),
	}
}

// find returns a link and its shard. It also flushes this node's pending clicks to that shard, on a best-effort basis.
func (s *service) find(ctx context.Context, role access.Role, domain, code string) (*pb.Link, uint32, error) {
	a, err := s.domains.AddressFor(access.From(ctx), role, domain, code)
	if err != nil {
		return nil, 0, err
	}

	out, err := shards.Lookup(ctx, s.node, a)
	if err != nil {
		return nil, 0, err
	}

	home := shards.HomeSlot(out.Link)
	shard, err := serve.ShardAt(s.node, home)
	ctx, cancel := context.WithTimeout(ctx, flushTimeout)
	defer cancel()
	_ = s.recorder.Flush(ctx, fsm.OneSlot(home)) // on failure, the statistics only lack the latest clicks
	return out.Link, shard, err
}

func (s *service) stats(ctx context.Context, req *pb.StatsRequest) (*pb.StatsResponse, error) {
	c, err := calendarOf(req)
	if err != nil {
		return nil, err
	}

	l, shard, err := s.find(ctx, access.Read, req.Domain, req.ShortCode)
	if err != nil {
		return nil, err
	}

	r := newReport(c, req.ExcludeBots)
	for query := c.query(links.RefOf(l)); ; {
		page := new(pb.Periods)
		if err := shards.OneShot(s.node).Do(ctx, shard, links.OpPeriods, query, page); err != nil {
			return nil, err
		}

		r.addPage(page)
		query.FromHour = page.NextHour
		query.AllTime = false
		if page.NextHour != 0 {
			continue
		}

		resp := r.finish()
		resp.LinkClicks = page.LinkClicks
		if kept := timeOf(page.KeptFrom); kept.After(l.CreatedAt.AsTime()) {
			resp.KeptFrom = c.format(kept)
		}
		return resp, nil
	}
}

func (s *service) statsCSV(ctx context.Context, req *pb.StatsRequest) (*pb.StatsFile, error) {
	resp, err := s.stats(ctx, req)
	if err != nil {
		return nil, err
	}
	return &pb.StatsFile{ContentType: "text/csv; charset=utf-8", Data: csvOf(resp)}, nil
}

func (s *service) deleteStats(ctx context.Context, req *pb.DeleteStatsRequest) (*pb.DeleteStatsResponse, error) {
	l, _, err := s.find(ctx, access.Write, req.Domain, req.ShortCode)
	if err != nil {
		return nil, err
	}

	a := &pb.Address{Domain: l.Domain, Code: l.ShortCode, Ref: links.RefOf(l)}
	a.Owners = shards.OwnerPatterns(access.From(ctx), access.Write)
	_, err = shards.Begin(s.node, serve.CallerOf(ctx, s.node)).DoAtAddress(ctx, a, links.OpDeleteStats, a)
	return &pb.DeleteStatsResponse{}, err
}
