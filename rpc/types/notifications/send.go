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
	"github.com/holdfastdb/holdfast/fsm"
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
	maxVariablesBytes = 32 << 10 // bytes of JSON
	// maxLifetimeSeconds is the maximum expires_in. It is shorter than the retention period, so that delivery receipts can arrive before
	// the notification is deleted.
	maxLifetimeSeconds = 21 * 24 * 3600
	// maxScheduleAhead is how far in the future a job can be scheduled.
	maxScheduleAhead = 5 * 365 * 24 * time.Hour
	// maxExpressUsers is the largest number of recipients with which a job overtakes the bulk sends of its priority.
	maxExpressUsers = 10
	// maxBehindUTC is the furthest that a time zone can be behind UTC.
	maxBehindUTC = 12 * time.Hour
)

// jobRequest is what SendRequest and BulkRequest have in common.
type jobRequest interface {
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

func sendNames(req *pb.SendRequest) []string { return namesOf(req.TemplateId, req.UserIds) }

func bulkNames(req *pb.BulkRequest) []string {
	return namesOf(req.TemplateId, req.UserSegment.GetUserList())
}

// namesOf returns the names to authorize: the template and the valid user ids. Invalid ids are skipped later.
func namesOf(template string, users []string) []string {
	names := []string{template}
	for _, id := range users {
		if check.UserID("user_id", id) == nil {
			names = append(names, id)
		}
	}
	return names
}

func (s *service) send(ctx context.Context, req *pb.SendRequest) (*pb.SendResponse, error) {
	// A recurring job runs until it is cancelled, so creating one takes the same role as cancelling it.
	if req.Cron != "" {
		writable := tenant.From(ctx, serve.Write, Area)
		for _, name := range sendNames(req) {
			if err := writable.Allow(name); err != nil {
				return nil, err
			}
		}
	}

	a, err := listedAudience(ctx, "user_ids", req.UserIds, req.Unreadable)
	if err != nil {
		return nil, err
	}

	j, err := s.createJob(ctx, req, a)
	if err != nil {
		return nil, err
	}
	return &pb.SendResponse{JobId: hex.EncodeToString(j.Id), Status: statusPending, EstimatedDelivery: timestamp(j.EstimatedStart), Rejected: a.rejected}, nil
}

func (s *service) bulk(ctx context.Context, req *pb.BulkRequest) (*pb.BulkResponse, error) {
	a, err := segmentAudience(ctx, req.UserSegment)
	if err != nil {
		return nil, err
	}

	j, err := s.createJob(ctx, req, a)
	if err != nil {
		return nil, err
	}
	return &pb.BulkResponse{JobId: hex.EncodeToString(j.Id), Status: statusPending, EstimatedUsers: j.EstimatedUsers, Rejected: a.rejected}, nil
}

// createJob stores a new job. For a retried request, it returns the job that the earlier attempt stored.
func (s *service) createJob(ctx context.Context, req jobRequest, a *audience) (*state.Job, error) {
	j := &state.Job{Cron: req.GetCron(), Author: serve.Author(ctx, s.node)}
	if len(a.users) == 1 && j.Cron == "" {
		j.User = a.users[0]
	}

	request, err := s.assignJobID(ctx, req, j)
	if err != nil {
		return nil, err
	}

	if err := s.planJob(ctx, req, j); err != nil {
		return s.existingJobOrError(ctx, j, err)
	}

	// The members of a digest must share a queue, whatever the sizes of their jobs.
	isSmall := a.segment == nil && len(a.users) <= maxExpressUsers
	j.Plan.Express = isSmall && j.Plan.Digest == 0 && serve.AllHaveLevel(s.node, machine.ResendLevel)

	if err := s.tickets.EnsureKey(ctx); err != nil { // PutTemplate may have been interrupted before it created the signing key
		return nil, err
	}

	job, err := s.storeJob(ctx, request, j, a)
	if serve.CodeOf(err) != fsm.Conflict {
		return job, err
	}

	// The id belongs to another request, whose idempotency key has expired and is being reused. Derive a second id in the same slot.
	hash := sha256.Sum256(binary.BigEndian.AppendUint64(slices.Clone(j.Id), j.Fingerprint))
	copy(j.Id[2:], hash[:])
	return s.storeJob(ctx, request, j, a)
}

func (s *service) storeJob(ctx context.Context, request *shards.Request, j *state.Job, a *audience) (*state.Job, error) {
	if err := s.storeAudience(ctx, j, a); err != nil {
		return nil, err
	}
	return shards.Next[state.Job](ctx, request, machine.OpCreateJob, &state.CreateJob{Job: j})
}

// assignJobID derives a job id that is stable across retries of the request. A retry therefore finds its job for as long as the job
// is retained, which is longer than an idempotency key lasts.
func (s *service) assignJobID(ctx context.Context, req jobRequest, j *state.Job) (request *shards.Request, err error) {
	key := serve.IdempotencyKey(ctx)
	request = shards.Begin(ctx, s.node)
	if request.Caller.Idempotent {
		text, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
		if err != nil {
			return nil, serve.Invalidf("the request cannot be encoded: %v", err)
		}
		j.Fingerprint = xxh3.HashSeed(text, xxh3.HashString(string(proto.MessageName(req)))) | 1 // 0 means that the request is never retried
	}

	if key == "" { // a client's idempotency key cannot contain NUL, so it cannot collide with this generated key
		key = fmt.Sprint("\x00", request.Caller.ID, "\x00", req.GetTemplateId(), "\x00", j.Fingerprint)
	}

	hash := sha256.Sum256([]byte(key))
	j.Id = hash[:machine.JobIDSize]
	// A job id begins with its hash slot. For a single-user job, use the user's slot, so that one command can create both the job and its
	// notification.
	if j.User != "" {
		binary.BigEndian.PutUint16(j.Id, routing.Slot(j.User))
	}
	return request, nil
}

// existingJobOrError handles a request that failed validation. If an earlier attempt of the same request created a job, it returns that
// job: the retry may be invalid only because the template has changed since. Otherwise it returns the validation error.
func (s *service) existingJobOrError(ctx context.Context, j *state.Job, validationErr error) (*state.Job, error) {
	if kind := serve.KindOf(validationErr); j.Fingerprint == 0 || (kind != serve.Invalid && kind != serve.NotFound) {
		return nil, validationErr
	}

	found, err := shards.Do[state.JobState](ctx, s.node, machine.OpJob, &state.JobRef{Job: j.Id})
	if err != nil {
		return nil, err
	}
	if found.Job.GetFingerprint() != j.Fingerprint {
		return nil, validationErr
	}
	return found.Job, nil
}

// planJob checks a request against its template, and sets j.Plan, the job's delivery settings.
func (s *service) planJob(ctx context.Context, req jobRequest, j *state.Job) error {
	var c check.Fields
	c.Add(checkTemplateID(req.GetTemplateId()))
	checkChannels(&c, req.GetChannels())
	c.Between("priority", float64(req.GetPriority()), 0, pb.Critical)

	lifetime := c.Millis("expires_in", req.GetExpiresIn(), 0, maxLifetimeSeconds)
	variables := encodeVariables(&c, req.GetVariables())
	if c.Err != nil {
		return c.Err
	}

	template, err := s.templates.Current(ctx, req.GetTemplateId())
	if err != nil {
		return err
	}

	plan := planOf(template.Source)
	plan.Variables = variables
	plan.Senders = s.sendersOf(ctx)
	if len(req.GetChannels()) > 0 {
		plan.Channels = req.GetChannels()
	}

	if plan.Priority = cmp.Or(req.GetPriority(), plan.Priority); plan.Priority == pb.Critical {
		plan.Digest = 0
	}

	maxDelayMillis := plan.Digest // the longest intentional delay of a notification
	for _, v := range plan.Variants {
		maxDelayMillis = max(maxDelayMillis, plan.Digest+v.Delay)
	}

	if plan.Lifetime = cmp.Or(lifetime, maxDelayMillis+machine.Day); plan.Lifetime <= maxDelayMillis {
		return serve.Invalidf("expires_in must be above %v seconds, for which the template's digest or variants hold a notification back", serve.Seconds(maxDelayMillis))
	}
	if err := template.Check(ctx, variables, plan.Channels); err != nil {
		return shards.RenderError(ctx, err)
	}

	if plan.Digest != 0 {
		if plan.DigestKey, err = digestKeyOf(template.Source, req.GetVariables()); err != nil {
			return err
		}
	}

	j.Plan = plan
	if err := s.planStart(ctx, req, j); err != nil {
		return err
	}
	return s.checkTimeLeft(ctx, j, maxDelayMillis)
}

// planOf returns the delivery settings of a template, with durations in milliseconds.
func planOf(t *pb.Template) *state.Plan {
	millis := func(seconds float64) int64 { return int64(math.Ceil(seconds * 1000)) }
	plan := &state.Plan{
		Template: t.TemplateId, Version: t.Version, Category: t.Category, Channels: t.Channels, Priority: t.Priority, Mandatory: t.Mandatory,
		First: t.Route == routeFirst, Digest: millis(t.DigestSeconds), Escalate: millis(t.EscalateSeconds), VariantBuckets: t.VariantBuckets,
	}

	for _, v := range t.Variants {
		plan.Variants = append(plan.Variants, &state.Variant{Name: v.Name, Weight: v.GetWeight(), Delay: millis(v.DelaySeconds)})
	}
	return plan
}

// encodeVariables returns the variables as compact JSON, and records any error in c.
func encodeVariables(c *check.Fields, variables *structpb.Struct) []byte {
	if len(variables.GetFields()) == 0 {
		return nil
	}
	if c.AtMost("variables", proto.Size(variables), 4*maxVariablesBytes, "bytes"); c.Err != nil { // a cheap, loose bound before encoding
		return nil
	}

	text, err := protojson.Marshal(variables)
	var compact bytes.Buffer
	if err != nil || json.Compact(&compact, text) != nil {
		c.Failf("variables has a value that cannot be encoded as JSON")
	}

	c.AtMost("variables", compact.Len(), maxVariablesBytes, "bytes")
	return compact.Bytes()
}

// planStart validates the scheduling fields and sets the job's start time.
func (s *service) planStart(ctx context.Context, req jobRequest, j *state.Job) error {
	if len(tenant.NonEmpty(req.GetLocalTime(), req.GetCron())) > 1 || (req.GetScheduledAt() != nil && req.GetLocalTime()+req.GetCron() != "") {
		return serve.Invalidf("give only one of scheduled_at, local_time and cron")
	}
	if req.GetZone() != "" && req.GetLocalTime()+req.GetCron() == "" {
		return serve.Invalidf("zone is only for cron and local_time")
	}

	var c check.Fields
	c.Add(s.checkZone("zone", req.GetZone()))
	plan, now := j.Plan, serve.Now(s.node)
	plan.Zone, plan.Start = req.GetZone(), c.TimeCeil("scheduled_at", req.GetScheduledAt())

	if c.Text("cron", req.GetCron()) != "" && c.Err == nil {
		schedule, err := cron.Parse(req.GetCron(), req.GetZone())
		if err != nil {
			return serve.Invalidf("cron: %v", err)
		}
		plan.Start = schedule.Next(now).UnixMilli()
	}

	j.EstimatedStart = plan.Start
	if req.GetLocalTime() != "" {
		wallClock, err := time.Parse("2006-01-02T15:04", req.GetLocalTime())
		if err != nil {
			wallClock, err = time.Parse("2006-01-02T15:04:05", req.GetLocalTime())
		}
		if err != nil || wallClock.Add(maxBehindUTC).Before(now) {
			c.Failf("local_time %.64q must be a time without a zone that is still in the future in some zone, such as %s", req.GetLocalTime(), now.AddDate(0, 0, 1).Format("2006-01-02T09:00"))
		}

		first, _ := walltime.Instants(wallClock, s.zones.LoadOrUTC(plan.Zone))
		plan.Local, plan.Start, j.EstimatedStart = true, wallClock.UnixMilli(), first.UnixMilli()
	}

	switch start := time.UnixMilli(plan.Start); {
	case req.GetCron() == "" && start.After(now.Add(maxScheduleAhead)):
		c.Failf("the job would begin in more than five years: check scheduled_at or local_time")
	case req.GetScheduledAt() != nil && start.Before(now) && req.GetExpiresIn() != 0:
		// The job starts now, but its TTL counts from scheduled_at, so a late request cannot extend the deadline.
		if plan.Lifetime -= now.Sub(start).Milliseconds(); plan.Lifetime <= 0 {
			c.Failf("the notification has already expired: scheduled_at and expires_in end in the past")
		}
	case req.GetScheduledAt() != nil && start.Before(now.Add(-time.Minute)):
		serve.Warnf(ctx, "scheduled_at is in the past, so the job begins now")
	}

	return c.Err
}
