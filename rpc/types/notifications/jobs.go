package notifications

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"math"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
)

// The statuses of a job.
const (
	statusPending    = "pending"
	statusProcessing = "processing"
	statusCompleted  = "completed"
	statusCancelled  = "cancelled"
)

func parseJobID(text string) ([]byte, error) {
	if text == "" {
		return nil, serve.Invalidf("job_id is required")
	}

	id, err := hex.DecodeString(text)
	if err != nil || len(id) != machine.JobIDSize {
		return nil, errNoJob
	}
	return id, nil
}

var errNoJob = fsm.Errorf(fsm.NotFound, "no such job: jobs are kept for 30 days")

// readJob returns a job with its totals, if the caller has a role for its template.
func (s *service) readJob(ctx context.Context, role access.Role, jobID string) (*state.JobState, error) {
	id, err := parseJobID(jobID)
	if err != nil {
		return nil, err
	}

	ref := &state.JobRef{Job: id}
	found, err := shards.Do[state.JobState](ctx, s.node, machine.OpJob, ref)
	if err != nil {
		return nil, err
	}

	// The denial would name the template.
	if found.Job == nil || !tenant.From(ctx, serve.Read, Area).Has(found.Job.Plan.Template) {
		return nil, errNoJob
	}
	if err := tenant.From(ctx, role, Area).Allow(found.Job.Plan.Template); err != nil || found.Job.User != "" {
		return found, err
	}

	// The job is read first. If it has ended, the totals include all its notifications.
	return found, serve.EachShard(ctx, s.node, shards.Call(machine.OpJobTotals, ref), func(_ uint32, answer []byte) error {
		var part state.Totals
		err := part.UnmarshalVT(answer)
		machine.Merge(found.Totals, &part)
		return err
	})
}

func (s *service) status(ctx context.Context, q *pb.NotificationJobRequest) (*pb.JobStatus, error) {
	found, err := s.readJob(ctx, serve.Read, q.JobId)
	if err != nil {
		return nil, err
	}
	return showJob(found.Job, found.Totals), nil
}

// showJob returns the status of a job. totals may be nil.
func showJob(j *state.Job, totals *state.Totals) *pb.JobStatus {
	r := &pb.JobStatus{
		JobId: hex.EncodeToString(j.Id), TemplateId: j.Plan.Template, CreatedAt: timestamp(j.CreatedAt), Cron: j.Cron, NextRunAt: timestamp(j.Due),
		TotalRecipients: count(totals.GetRecipients()), Status: statusProcessing,
	}

	var pending, ended uint32
	for _, name := range j.Plan.Channels {
		c := showCounts(totals.GetCounts(), name)
		r.Deliveries = append(r.Deliveries, c)
		pending += c.Pending
		ended += c.Sent + c.Failed + c.Skipped + c.Unknown
	}

	switch now := time.Now().UnixMilli(); {
	case j.Cancelled:
		r.Status = statusCancelled
	case j.Due == 0 && pending == 0:
		r.Status = statusCompleted
	case j.Due > now && pending == 0, j.EstimatedStart > now && ended == 0:
		r.Status = statusPending
	}
	return r
}

// count converts a sum of totals. It can be negative for a moment while the parts of two shards expire.
func count(sum int64) uint32 { return uint32(min(max(sum, 0), math.MaxUint32)) }

// showCounts adds up the counts of a channel.
func showCounts(all []*state.Tally, channel string) *pb.ChannelCounts {
	r := &pb.ChannelCounts{Channel: channel}
	for _, c := range all {
		if c.Channel != channel {
			continue
		}

		r.Pending += count(c.Pending)
		r.Sent += count(c.Sent)
		r.Failed += count(c.Failed)
		r.Skipped += count(c.Skipped)
		r.Unknown += count(c.Unknown)
		r.Delivered += count(c.Delivered)
		r.Read += count(c.Read)
		r.Clicked += count(c.Clicked)
	}

	return r
}

func (s *service) cancel(ctx context.Context, q *pb.NotificationJobRequest) (*pb.JobStatus, error) {
	found, err := s.readJob(ctx, serve.Write, q.JobId)
	if err != nil {
		return nil, err
	}
	if !s.mayCancel(ctx, found.Job) {
		return nil, serve.Errorf(serve.PermissionDenied, "this job may have users of others: cancel it as its sender, or as an admin of its template")
	}

	if r := showJob(found.Job, found.Totals); r.Status == statusCompleted {
		serve.Warnf(ctx, "the job had already completed, so there was nothing to cancel")
		return r, nil
	}

	if err := s.cancelJob(ctx, found.Job); err != nil {
		return nil, err
	}
	return s.status(ctx, q)
}

// cancelJob ends a job and its waiting deliveries. It is safe to repeat.
func (s *service) cancelJob(ctx context.Context, j *state.Job) error {
	// The markers come first, so that a job never looks cancelled while a shard still sends.
	ref := &state.JobRef{Job: j.Id}
	if j.User == "" {
		err := serve.AllShards(ctx, s.node, func(ctx context.Context, shard uint32) error {
			_, err := shards.In[state.Empty](ctx, s.node, shard, machine.OpMarkCancelled, ref)
			return err
		})
		if err != nil {
			return fmt.Errorf("the job may be cancelled in part; cancel it again: %w", err)
		}
	}

	_, err := shards.Do[state.Empty](ctx, s.node, machine.OpCancelJob, ref)
	return err
}

// mayCancel reports whether a caller who may send a job's template may also cancel the job. Tenants can share a template.
func (s *service) mayCancel(ctx context.Context, j *state.Job) bool {
	users := tenant.From(ctx, serve.Write, Area)
	switch {
	case users.All(), tenant.From(ctx, serve.Admin, Area).Has(j.Plan.Template):
		return true
	case j.User != "":
		return users.Has(j.User)
	}
	return j.Author != "" && j.Author == serve.Author(ctx, s.node)
}

// openJobs returns the first open jobs after an id whose templates match, and the id at which to go on, if there may be more.
func (s *service) openJobs(ctx context.Context, q *state.ListJobs) (jobs []*state.Job, last []byte, _ error) {
	// Ids begin with their slot, so the shards are asked one after the other.
	for slot := machine.JobSlot(q.After); ; {
		shard, err := serve.ShardAt(s.node, slot)
		if err != nil {
			return nil, nil, err
		}

		rest := &state.ListJobs{After: q.After, Owners: q.Owners, Limit: q.Limit - uint32(len(jobs))}
		answer, covered, err := serve.QueryShard(ctx, s.node, shard, shards.Call(machine.OpJobs, rest))
		if err != nil {
			return nil, nil, err
		}
		if !covered.Has(slot) { // it has split, which the topology shows now
			continue
		}

		var found state.Jobs
		if err := found.UnmarshalVT(answer); err != nil {
			return nil, nil, err
		}

		if jobs = append(jobs, found.Jobs...); found.Last != nil || covered.Last == math.MaxUint16 {
			return jobs, found.Last, nil
		}
		slot = covered.Last + 1
	}
}

func (s *service) listOpenJobs(ctx context.Context, q *pb.ListOpenJobsRequest) (*pb.ListOpenJobsResponse, error) {
	size, sizeErr := serve.PageSize(q.PageSize)
	after, err := decodePageToken(q.PageToken)
	if err := cmp.Or(sizeErr, err); err != nil {
		return nil, err
	}

	jobs, last, err := s.openJobs(ctx, &state.ListJobs{After: after, Owners: tenant.From(ctx, serve.Read, Area).Patterns(), Limit: uint32(size)})
	r := &pb.ListOpenJobsResponse{NextPageToken: base64.RawURLEncoding.EncodeToString(last)}
	for _, j := range jobs {
		shown := showJob(j, nil)
		shown.Deliveries = nil
		r.Jobs = append(r.Jobs, shown)
	}
	return r, err
}

var receiptTypes = map[string]state.Receipt_Type{
	"delivered": state.Receipt_DELIVERED, "read": state.Receipt_READ, "clicked": state.Receipt_CLICKED,
	"acknowledged": state.Receipt_ACKNOWLEDGED, "bounced": state.Receipt_BOUNCED, "complained": state.Receipt_COMPLAINED,
}

func planEvent(q *pb.ReceiptRequest, who serve.Who) (serve.Step, error) {
	var c check.Fields
	c.Add(checkName("user_id", q.UserId))

	kind, known := receiptTypes[q.Type]
	if !known {
		c.Failf("type %.64q: use delivered, read, clicked, acknowledged, bounced or complained", q.Type)
	}
	if q.Channel != "" || kind != state.Receipt_ACKNOWLEDGED {
		c.Add(checkChannel("channel", q.Channel))
	}

	suppresses := kind == state.Receipt_BOUNCED || kind == state.Receipt_COMPLAINED
	if suppresses && tickets.IsHolder(who.Principal) { // it would also stop mandatory messages, such as warnings of a break-in
		return serve.Step{}, serve.Errorf(serve.PermissionDenied, "a ticket cannot report %s: report it from your service", q.Type)
	}
	if suppresses && q.Channel != pb.Email && q.Channel != pb.SMS && q.Channel != pb.Voice {
		c.Failf("%.64s suppresses an address, so it is only for email, sms and voice: use a preference or delete the device", q.Type)
	}

	id, err := parseJobID(q.JobId)
	c.Add(err)
	return shards.Step(machine.OpReceipt, &state.Receipt{User: q.UserId, Id: id, Channel: q.Channel, Type: kind}, accepted[*state.Empty]), c.Err
}
