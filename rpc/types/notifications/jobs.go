package notifications

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"math"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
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

// readJob returns a job with its totals (its recipient and delivery counts, summed over all shards), if the client has the given role for
// the job's template.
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

	// If the client may not read the job's template, report "not found", because a permission error would reveal the template's name.
	if found.Job == nil || !tenant.From(ctx, serve.Read, Area).Has(found.Job.Plan.Template) {
		return nil, errNoJob
	}
	if err := tenant.From(ctx, role, Area).Allow(found.Job.Plan.Template); err != nil || found.Job.User != "" {
		return found, err
	}

	// The job was read before the totals, so if the job had finished creating notifications by then, the totals include all its
	// notifications.
	return found, serve.EachShard(ctx, s.node, shards.Call(machine.OpJobTotals, ref), func(_ uint32, body []byte) error {
		var part state.Totals
		err := part.UnmarshalVT(body)
		machine.MergeTotals(found.Totals, &part)
		return err
	})
}

func (s *service) status(ctx context.Context, req *pb.NotificationJobRequest) (*pb.JobStatus, error) {
	found, err := s.readJob(ctx, serve.Read, req.JobId)
	if err != nil {
		return nil, err
	}
	return s.showJob(found.Job, found.Totals), nil
}

// showJob returns the status of a job. totals may be nil.
func (s *service) showJob(j *state.Job, totals *state.Totals) *pb.JobStatus {
	resp := &pb.JobStatus{
		JobId: hex.EncodeToString(j.Id), TemplateId: j.Plan.Template, CreatedAt: timestamp(j.CreatedAt), Cron: j.Cron, NextRunAt: timestamp(j.Due),
		TotalRecipients: clampCount(totals.GetRecipients()), Status: statusProcessing,
	}

	var pending, finished uint32
	for _, name := range j.Plan.Channels {
		c := showCounts(totals.GetCounts(), name)
		resp.Deliveries = append(resp.Deliveries, c)
		pending += c.Pending
		finished += c.Sent + c.Failed + c.Skipped + c.Unknown
	}

	switch now := serve.Now(s.node).UnixMilli(); {
	case j.Cancelled:
		resp.Status = statusCancelled
	case j.Due == 0 && pending == 0:
		resp.Status = statusCompleted
	case j.Due > now && pending == 0, j.EstimatedStart > now && finished == 0:
		resp.Status = statusPending
	}
	return resp
}

// clampCount clamps a sum of totals to a uint32. The sum can briefly be negative, because shards expire their partial counts at
// different times.
func clampCount(sum int64) uint32 { return uint32(min(max(sum, 0), math.MaxUint32)) }

// showCounts sums the delivery counts in all that belong to the given channel.
func showCounts(all []*state.Tally, channel string) *pb.ChannelCounts {
	resp := &pb.ChannelCounts{Channel: channel}
	for _, c := range all {
		if c.Channel != channel {
			continue
		}

		resp.Pending += clampCount(c.Pending)
		resp.Sent += clampCount(c.Sent)
		resp.Failed += clampCount(c.Failed)
		resp.Skipped += clampCount(c.Skipped)
		resp.Unknown += clampCount(c.Unknown)
		resp.Delivered += clampCount(c.Delivered)
		resp.Read += clampCount(c.Read)
		resp.Clicked += clampCount(c.Clicked)
	}

	return resp
}

func (s *service) cancel(ctx context.Context, req *pb.NotificationJobRequest) (*pb.JobStatus, error) {
	found, err := s.readJob(ctx, serve.Write, req.JobId)
	if err != nil {
		return nil, err
	}
	if !s.mayCancel(ctx, found.Job) {
		return nil, serve.Errorf(serve.PermissionDenied, "this job may include other tenants' users: cancel it as its sender, or as an admin of its template")
	}

	// A completed job is cancelled too, because a late bounce can make it fall back to another channel.
	if s.showJob(found.Job, found.Totals).Status == statusCompleted {
		serve.Warnf(ctx, "the job had already completed, so cancelling it only prevents further messages, such as a fallback after a bounce")
	}

	if err := s.cancelJob(ctx, found.Job); err != nil {
		return nil, err
	}
	return s.status(ctx, req)
}

// cancelJob cancels a job and its waiting deliveries. It is idempotent.
func (s *service) cancelJob(ctx context.Context, j *state.Job) error {
	// Record the cancellation on every shard first, so that a job is never reported as cancelled while a shard is still sending.
	ref := &state.JobRef{Job: j.Id}
	if j.User == "" {
		err := serve.AllShards(ctx, s.node, func(ctx context.Context, shard uint32) error {
			_, err := shards.DoInShard[state.Empty](ctx, s.node, shard, machine.OpMarkCancelled, ref)
			return err
		})
		if err != nil {
			return fmt.Errorf("the job may be only partly cancelled; cancel it again: %w", err)
		}
	}

	_, err := shards.Do[state.Empty](ctx, s.node, machine.OpCancelJob, ref)
	return err
}

// mayCancel reports whether a client with write access to a job's template may also cancel the job. Write access alone is not
// enough, because tenants can share a template.
func (s *service) mayCancel(ctx context.Context, j *state.Job) bool {
	writable := tenant.From(ctx, serve.Write, Area)
	switch {
	case writable.All(), tenant.From(ctx, serve.Admin, Area).Has(j.Plan.Template):
		return true
	case j.User != "":
		return writable.Has(j.User)
	}
	return j.Author != "" && j.Author == serve.Author(ctx, s.node)
}

// openJobs returns a page of the open jobs (those that have yet to create notifications) whose template ids match req.Owners. If there may
// be more, last is the cursor for the next page.
func (s *service) openJobs(ctx context.Context, req *state.ListJobs) (jobs []*state.Job, last []byte, _ error) {
	// A job id begins with its hash slot, so querying the shards in slot order returns the jobs in id order.
	for slot := machine.JobSlot(req.After); ; {
		rest := &state.ListJobs{After: req.After, Owners: req.Owners, Recipient: req.Recipient, Limit: req.Limit - uint32(len(jobs))}
		body, covered, err := serve.QueryShardAt(ctx, s.node, slot, shards.Call(machine.OpJobs, rest))
		found, err := calls.Decode[state.Jobs](body, err)
		if err != nil {
			return nil, nil, err
		}

		if jobs = append(jobs, found.Jobs...); found.Last != nil || covered.Last == math.MaxUint16 {
			return jobs, found.Last, nil
		}
		slot = covered.Last + 1
	}
}

func (s *service) listOpenJobs(ctx context.Context, req *pb.ListOpenJobsRequest) (*pb.ListOpenJobsResponse, error) {
	size, sizeErr := serve.PageSize(req.PageSize)
	after, err := decodePageToken(req.PageToken)
	if err := cmp.Or(sizeErr, err); err != nil {
		return nil, err
	}

	jobs, last, err := s.openJobs(ctx, &state.ListJobs{After: after, Owners: tenant.From(ctx, serve.Read, Area).Patterns(), Limit: uint32(size)})
	resp := &pb.ListOpenJobsResponse{NextPageToken: base64.RawURLEncoding.EncodeToString(last)}
	for _, j := range jobs {
		status := s.showJob(j, nil)
		status.Deliveries = nil
		resp.Jobs = append(resp.Jobs, status)
	}
	return resp, err
}

var receiptTypes = map[string]state.Receipt_Type{
	"delivered": state.Receipt_DELIVERED, "read": state.Receipt_READ, "clicked": state.Receipt_CLICKED,
	"acknowledged": state.Receipt_ACKNOWLEDGED, "bounced": state.Receipt_BOUNCED, "complained": state.Receipt_COMPLAINED,
}

// recordEvent validates a RecordEvent request and records its delivery receipt.
func (s *service) recordEvent(ctx context.Context, req *pb.ReceiptRequest) (*pb.Accepted, error) {
	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))

	kind, known := receiptTypes[req.Type]
	if !known {
		c.Failf("type %.64q: use delivered, read, clicked, acknowledged, bounced or complained", req.Type)
	}
	if req.Channel != "" || kind != state.Receipt_ACKNOWLEDGED {
		c.Add(checkChannel("channel", req.Channel))
	}

	suppresses := kind == state.Receipt_BOUNCED || kind == state.Receipt_COMPLAINED
	if suppresses && tickets.IsTicketPrincipal(access.From(ctx)) { // suppression also blocks mandatory messages, such as security alerts
		return nil, serve.Errorf(serve.PermissionDenied, "a ticket cannot report %s: report it from your service", req.Type)
	}
	if suppresses && req.Channel != pb.Email && req.Channel != pb.SMS && req.Channel != pb.Voice {
		c.Failf("%.64s suppresses an address, so it is only for email, sms and voice: use a preference or delete the device", req.Type)
	}

	id, err := parseJobID(req.JobId)
	c.Add(err)
	if c.Err != nil {
		return nil, c.Err
	}

	receipt := &state.Receipt{User: req.UserId, Id: id, Channel: req.Channel, Type: kind}
	receipt.FromTicket = tickets.IsTicketPrincipal(access.From(ctx)) && serve.AllHaveLevel(s.node, machine.DigestKeyLevel)

	if suppresses && shards.HasSuppressionList(s.node) {
		_, err = s.recordBounce(ctx, receipt, req.Type, tenant.From(ctx, serve.Write, Area).Patterns())
	} else {
		_, err = shards.Next[state.Suppression](ctx, shards.Begin(ctx, s.node), machine.OpReceipt, receipt)
	}
	return &pb.Accepted{}, err
}
