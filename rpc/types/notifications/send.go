package notifications

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/serve/cron"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/walltime"
)

const (
	maxVariables = 32 << 10 // bytes of JSON
	// maxLifetime is the longest expires_in, in seconds. It leaves time for receipts before a notification is deleted.
	maxLifetime = 21 * 24 * 3600
	// maxAhead is how far a job can be scheduled.
	maxAhead = 5 * 365 * 24 * time.Hour
	// latestZone is how far the clocks of a zone can be behind UTC.
	latestZone = 12 * time.Hour
)

// order is what SendRequest and BulkRequest have in common.
type order interface {
	proto.Message
	GetTemplateId() string
	GetVariables() *structpb.Struct
	GetPriority() uint32
	GetChannels() []string
	GetScheduledAt() *timestamppb.Timestamp
	GetLocalTime() string
	GetCron() string
	GetZone() string
	GetExpiresIn() float64
}

func sendNames(q *pb.SendRequest) []string { return namesOf(q.TemplateId, q.UserIds) }

func bulkNames(q *pb.BulkRequest) []string { return namesOf(q.TemplateId, q.UserSegment.GetUserList()) }

// namesOf leaves out the user ids that will be rejected.
func namesOf(template string, users []string) []string {
	names := []string{template}
	for _, id := range users {
		if checkName("user_id", id) == nil {
			names = append(names, id)
		}
	}
	return names
}

func (s *service) send(ctx context.Context, q *pb.SendRequest) (*pb.SendResponse, error) {
	a, err := listedAudience("user_ids", q.UserIds)
	if err != nil {
		return nil, err
	}

	j, err := s.createJob(ctx, q, a)
	if err != nil {
		return nil, err
	}
	return &pb.SendResponse{JobId: hex.EncodeToString(j.Id), Status: statusPending, EstimatedDelivery: timestamp(j.EstimatedStart), Rejected: a.rejected}, nil
}

func (s *service) bulk(ctx context.Context, q *pb.BulkRequest) (*pb.BulkResponse, error) {
	a, err := segmentAudience(ctx, q.UserSegment)
	if err != nil {
		return nil, err
	}

	j, err := s.createJob(ctx, q, a)
	if err != nil {
		return nil, err
	}
	return &pb.BulkResponse{JobId: hex.EncodeToString(j.Id), Status: statusPending, EstimatedUsers: j.EstimatedUsers, Rejected: a.rejected}, nil
}

// createJob stores a job, or returns the one that an earlier attempt of the request has stored.
func (s *service) createJob(ctx context.Context, q order, a *audience) (*state.Job, error) {
	j := &state.Job{Cron: q.GetCron(), Author: serve.Author(ctx, s.node)}
	if len(a.users) == 1 && j.Cron == "" {
		j.User = a.users[0]
	}

	request, err := s.identify(ctx, q, j)
	if err != nil {
		return nil, err
	}

	if err := s.planJob(ctx, q, j); err != nil {
		return s.earlierJob(ctx, j, err)
	}
	if err := s.tickets.EnsureKey(ctx); err != nil { // in case the call that stored the template was interrupted
		return nil, err
	}
	if err := s.storeAudience(ctx, j, a); err != nil {
		return nil, err
	}

	return shards.Next[state.Job](ctx, request, machine.OpCreateJob, &state.CreateJob{Job: j})
}

// identify gives a job an id that is the same when its request is repeated. The job's row then detects a repetition, so
// that an idempotency key needs no record of its own.
func (s *service) identify(ctx context.Context, q order, j *state.Job) (request *shards.Request, err error) {
	key := serve.IdempotencyKey(ctx)
	if key != "" {
		request = &shards.Request{Node: s.node, Caller: serve.Anonymous(s.node)}
		err = serve.CheckSentKey(ctx)
	} else {
		request, err = shards.Begin(ctx, s.node, q)
	}

	if err != nil {
		return nil, err
	}

	if key != "" || request.Caller.Named {
		text, err := proto.MarshalOptions{Deterministic: true}.Marshal(q)
		if err != nil {
			return nil, serve.Invalidf("the request cannot be encoded: %v", err)
		}
		j.Fingerprint = xxh3.HashSeed(text, xxh3.HashString(string(proto.MessageName(q)))) | 1 // 0 means that it is never repeated
	}

	if key == "" { // no key has a NUL
		key = fmt.Sprint("\x00", request.Caller.ID, "\x00", q.GetTemplateId(), "\x00", j.Fingerprint)
	}

	hash := sha256.Sum256([]byte(key))
	j.Id = hash[:machine.JobIDSize]
	if j.User != "" {
		binary.BigEndian.PutUint16(j.Id, routing.Slot(j.User))
	}
	return request, nil
}

// earlierJob returns the job of an earlier attempt of a request, or else the refusal. The template may have changed since.
func (s *service) earlierJob(ctx context.Context, j *state.Job, refusal error) (*state.Job, error) {
	if kind := serve.KindOf(refusal); j.Fingerprint == 0 || (kind != serve.Invalid && kind != serve.NotFound) {
		return nil, refusal
	}

	found, err := shards.Do[state.JobState](ctx, s.node, machine.OpJob, &state.JobRef{Job: j.Id})
	if err != nil {
		return nil, err
	}
	if found.Job.GetFingerprint() != j.Fingerprint {
		return nil, refusal
	}
	return found.Job, nil
}

// planJob checks a request against its template, and sets the plan of the job.
func (s *service) planJob(ctx context.Context, q order, j *state.Job) error {
	var c check.Fields
	c.Add(checkName("template_id", q.GetTemplateId()))
	checkChannels(&c, q.GetChannels())
	c.Between("priority", float64(q.GetPriority()), 0, pb.Critical)

	lifetime := c.Millis("expires_in", q.GetExpiresIn(), 0, maxLifetime)
	variables := encodeVariables(&c, q.GetVariables())
	if c.Err != nil {
		return c.Err
	}

	template, err := s.templates.Current(ctx, q.GetTemplateId())
	if err != nil {
		return err
	}

	plan := planOf(template.Source)
	plan.Variables = variables
	if len(q.GetChannels()) > 0 {
		plan.Channels = q.GetChannels()
	}

	if plan.Priority = cmp.Or(q.GetPriority(), plan.Priority); plan.Priority == pb.Critical {
		plan.Digest = 0
	}

	held := plan.Digest // how long a notification may be held back on purpose
	for _, v := range plan.Variants {
		held = max(held, plan.Digest+v.Delay)
	}

	if plan.Lifetime = cmp.Or(lifetime, held+machine.Day); plan.Lifetime <= held {
		return serve.Invalidf("expires_in must be above %v seconds, for which the template's digest or variants hold a notification back", serve.Seconds(held))
	}
	if err := template.Check(ctx, variables, slices.Contains(plan.Channels, pb.Email)); err != nil {
		return shards.RenderError(ctx, err)
	}

	j.Plan = plan
	return s.planStart(ctx, q, j)
}

func planOf(t *pb.Template) *state.Plan {
	millis := func(seconds float64) int64 { return int64(math.Ceil(seconds * 1000)) }
	plan := &state.Plan{
		Template: t.TemplateId, Version: t.Version, Category: t.Category, Channels: t.Channels, Priority: t.Priority, Mandatory: t.Mandatory,
		First: t.Route == routeFirst, Digest: millis(t.DigestSeconds), Escalate: millis(t.EscalateSeconds),
	}

	for _, v := range t.Variants {
		plan.Variants = append(plan.Variants, &state.Variant{Name: v.Name, Weight: v.GetWeight(), Delay: millis(v.DelaySeconds)})
	}
	return plan
}

func encodeVariables(c *check.Fields, variables *structpb.Struct) []byte {
	if len(variables.GetFields()) == 0 {
		return nil
	}
	if c.AtMost("variables", proto.Size(variables), 4*maxVariables, "bytes"); c.Err != nil { // before it is encoded
		return nil
	}

	text, err := protojson.Marshal(variables)
	var compact bytes.Buffer
	if err != nil || json.Compact(&compact, text) != nil {
		c.Failf("variables has a value that JSON cannot express")
	}

	c.AtMost("variables", compact.Len(), maxVariables, "bytes")
	return compact.Bytes()
}

// planStart sets when a job begins.
func (s *service) planStart(ctx context.Context, q order, j *state.Job) error {
	if len(tenant.Given(q.GetLocalTime(), q.GetCron())) > 1 || (q.GetScheduledAt() != nil && q.GetLocalTime()+q.GetCron() != "") {
		return serve.Invalidf("give only one of scheduled_at, local_time and cron")
	}
	if q.GetZone() != "" && q.GetLocalTime()+q.GetCron() == "" {
		return serve.Invalidf("zone is only for cron and local_time")
	}

	var c check.Fields
	c.Add(s.checkZone("zone", q.GetZone()))
	plan, now := j.Plan, time.Now()
	plan.Zone, plan.Start = q.GetZone(), c.TimeUp("scheduled_at", q.GetScheduledAt())

	if c.Text("cron", q.GetCron()) != "" && c.Err == nil {
		schedule, err := cron.Parse(q.GetCron(), q.GetZone())
		if err != nil {
			return serve.Invalidf("cron: %v", err)
		}
		plan.Start = schedule.Next(now).UnixMilli()
	}

	j.EstimatedStart = plan.Start
	if q.GetLocalTime() != "" {
		reading, err := time.Parse("2006-01-02T15:04", q.GetLocalTime())
		if err != nil {
			reading, err = time.Parse("2006-01-02T15:04:05", q.GetLocalTime())
		}
		if err != nil || reading.Add(latestZone).Before(now) {
			c.Failf("local_time %.64q must be a time without a zone that is still ahead somewhere, such as %s", q.GetLocalTime(), now.AddDate(0, 0, 1).Format("2006-01-02T09:00"))
		}

		first, _ := walltime.Moments(reading, s.zones.Of(plan.Zone))
		plan.Local, plan.Start, j.EstimatedStart = true, reading.UnixMilli(), first.UnixMilli()
	}

	switch start := time.UnixMilli(plan.Start); {
	case q.GetCron() == "" && start.After(now.Add(maxAhead)):
		c.Failf("the job would begin in more than five years: check scheduled_at or local_time")
	case q.GetScheduledAt() != nil && start.Before(now) && q.GetExpiresIn() != 0:
		// The job begins now, but a late request must not make a message later than its sender allows.
		if plan.Lifetime -= now.Sub(start).Milliseconds(); plan.Lifetime <= 0 {
			c.Failf("the notification has already expired: scheduled_at and expires_in end in the past")
		}
	case q.GetScheduledAt() != nil && start.Before(now.Add(-time.Minute)):
		serve.Warnf(ctx, "scheduled_at is in the past, so the job begins now")
	}

	return c.Err
}
