package cluster

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// maxTimeOffset is how far shard time may deviate from the clock of its leader's node in a healthy cluster.
	maxTimeOffset = 5 * time.Second
	// minResetOffset is the smallest offset of shard time that ResetTime corrects.
	minResetOffset = time.Second
)

func aheadOrBehind(d time.Duration) string {
	text := formatSeconds(d.Abs())
	if d.Abs() < time.Minute {
		text = d.Abs().Round(100 * time.Millisecond).String()
	}
	if d > 0 {
		return text + " ahead of"
	}
	return text + " behind"
}

func (s *survey) wrongClocks() (list []string) {
	var disputed []string
	for i := range s.topology.Nodes {
		n := &s.topology.Nodes[i]
		if ahead := s.statuses[n.ID].ClockAhead; ahead != 0 {
			list = append(list, fmt.Sprintf("the clock of %s is %s the others, so it does not lead: correct it; the node needs no restart", n.Name, aheadOrBehind(ahead)))
		} else if s.statuses[n.ID].ClockDisputed {
			disputed = append(disputed, n.Name)
		}
	}

	if len(list) == 0 && len(disputed) > 0 {
		list = append(list, "the clocks of the nodes differ, and no majority says which is right: compare "+joinNames(disputed)+" with the true time")
	}
	return list
}

// timeOffset returns the group's shard time minus the time on which a majority of the nodes' clocks agree.
func (s *survey) timeOffset(g *groupSurvey) time.Duration {
	return g.ahead + s.statuses[g.leader].ClockAhead
}

func (s *survey) wrongShardTimes() []string {
	var groups []uint32
	var worst time.Duration
	for i := range s.groups {
		g := &s.groups[i]
		if offset := s.timeOffset(g); offset.Abs() > maxTimeOffset && !g.rewinding {
			groups = append(groups, g.id)
			if offset.Abs() > worst.Abs() {
				worst = offset
			}
		}
	}

	if len(groups) == 0 {
		return nil
	}

	return []string{fmt.Sprintf("the time of %s is up to %s the nodes' clocks, so limits, sessions and delays do not end when they should: "+
		"when the clocks are right, run holdfast cluster reset-time", groupNames(groups), aheadOrBehind(worst))}
}

func (s *survey) rewinds() []string {
	groups := s.groupsWhere(func(g *groupSurvey) bool { return g.rewinding })
	if len(groups) == 0 {
		return nil
	}
	return []string{"the time of " + groupNames(groups) + " is being set back: requests wait until that has finished"}
}

// unknownShardTimes names the groups whose leader has not applied the whole log yet. A reset would skip them as if their time
// were right.
func (s *survey) unknownShardTimes() []string {
	groups := s.groupsWhere(func(g *groupSurvey) bool { return g.starting })
	if len(groups) == 0 {
		return nil
	}
	return []string{"the leader of " + groupNames(groups) + " does not serve yet: try again when it does"}
}

// checkResetTime returns the reason why shard time cannot be reset now, or nil.
func (s *survey) checkResetTime() error {
	if s.topology.Level() < fsm.HealthLevel {
		return fmt.Errorf("%w: resetting shard time", fsm.ErrTooNew)
	}

	obstacles := [][]string{s.wrongClocks(), s.lostMajorities(), s.elections(), s.unknownShardTimes(), s.unfinishedRestore(), unfinishedSplits(s.topology)}
	for _, reasons := range obstacles {
		if len(reasons) > 0 {
			return fsm.Errorf(fsm.Conflict, "shard time cannot be reset now: %s", reasons[0])
		}
	}
	return nil
}

// ResetTime implements the service.
func (s *service) ResetTime(ctx context.Context, req *pb.ResetTimeRequest) (*pb.ResetTimeResponse, error) {
	state := takeSurvey(ctx, s.node)
	if err := state.checkResetTime(); err != nil {
		return nil, err
	}

	resp := &pb.ResetTimeResponse{Now: serve.Timestamp(fsm.Time(s.node.WallClock().UnixMilli()))}
	var resets errgroup.Group
	for i := range state.groups {
		g := &state.groups[i]
		if g.ahead.Abs() < minResetOffset || g.rewinding {
			continue
		}

		resp.Shards = append(resp.Shards, &pb.ShardTime{Shard: g.id, Offset: g.ahead.Seconds()})
		if !req.DryRun {
			resets.Go(func() error { return s.node.ResetTime(ctx, g.leader, g.id) })
		}
	}

	if err := resets.Wait(); err != nil {
		return nil, serve.Errorf(serve.OutcomeUnknown, "not all shards have confirmed their new time: repeat the request: %v", err)
	}
	return resp, nil
}
