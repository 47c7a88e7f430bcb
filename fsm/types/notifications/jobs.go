package notifications

import (
	"cmp"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// tombstoneTTL is the TTL of a cancellation tombstone, in milliseconds. It is longer than any notification can wait.
const tombstoneTTL = 2 * Retention

// jobOf returns the stored job, or nil.
func jobOf(r message.Reader, id []byte) (*state.Job, error) {
	if j, err := endedJobs.GetNoCopy(r, string(id)); err != nil || j != nil {
		return j, err
	}
	return openJobs.GetNoCopy(r, string(id))
}

// summary returns a copy of a job without its large fields, such as the variables and the audience.
func summary(j *state.Job) *state.Job {
	return &state.Job{
		Id: j.Id, Fingerprint: j.Fingerprint, User: j.User, Cron: j.Cron, Author: j.Author, CreatedAt: j.CreatedAt,
		EstimatedStart: j.EstimatedStart, EstimatedUsers: j.EstimatedUsers, Due: j.Due, Run: j.Run, Steps: j.Steps, Cancelled: j.Cancelled,
		Resendable: j.Resendable,
		Plan:       &state.Plan{Template: j.Plan.Template, Channels: j.Plan.Channels},
	}
}

func pageKey(job []byte, fingerprint uint64, number uint32) string {
	return string(job) + numberKey(fingerprint) + numberKey(uint64(number))
}

// storePages stores a job's recipient list, which is uploaded in numbered chunks called pages. Pages expire
// after a day unless their job has been created by then.
func storePages(tx *fsm.Tx, req *state.StorePages) (*state.Empty, error) {
	if j, err := jobOf(tx, req.Job); err != nil || j != nil {
		return &state.Empty{}, err
	}

	for i, page := range req.Pages {
		key := pageKey(req.Job, req.Fingerprint, req.First+uint32(i))
		pages.PutNoCopy(tx, key, page)
		expireAt(tx, pages.Prefix, key, int64(tx.Now())+Day)
	}
	return &state.Empty{}, nil
}

// sweepPage deletes a page of a recipient list, unless its job is still open.
func sweepPage(tx *fsm.Tx, key string) error {
	j, err := openJobs.GetNoCopy(tx, key[:min(JobIDSize, len(key))])
	if err != nil {
		return err
	}

	page, err := pages.GetNoCopy(tx, key)
	switch {
	case page == nil:
	case j == nil:
		pages.Delete(tx, key)
	default:
		expireAt(tx, pages.Prefix, key, int64(tx.Now())+Retention)
	}
	return err
}

// maxPagesScanned is the maximum number of pages that one unlist command reads.
const maxPagesScanned = 500

// unlist removes a user from a batch of pages, so that no later run of their jobs notifies the user. It is idempotent.
func unlist(tx *fsm.Tx, req *state.Unlist) (*state.Unlist, error) {
	keys, err := keysOf(tx, pages.Prefix, "", string(req.From), maxPagesScanned)
	if err != nil {
		return nil, err
	}

	for _, key := range keys {
		page, err := pages.GetNoCopy(tx, key)
		if err != nil {
			return nil, err
		}

		i := slices.Index(page.GetUsers(), req.User)
		if i < 0 {
			continue
		}

		page.Users = slices.Delete(page.Users, i, i+1)
		pages.PutNoCopy(tx, key, page)
		if err := cancelIfEmpty(tx, key[:min(JobIDSize, len(key))]); err != nil {
			return nil, err
		}
	}

	if len(keys) < maxPagesScanned {
		return &state.Unlist{}, nil
	}
	return &state.Unlist{User: req.User, From: []byte(keys[len(keys)-1] + "\x00")}, nil
}

// cancelIfEmpty cancels an open job whose recipient list is empty, because a recurring job would keep its variables forever.
// It needs no tombstones, since the recipients' notifications are erased with them.
func cancelIfEmpty(tx *fsm.Tx, id string) error {
	j, err := openJobs.GetNoCopy(tx, id)
	if err != nil || j.GetAudience().GetPages() == 0 {
		return err
	}

	hasUsers, err := listsAny(tx, j, func(string) bool { return true })
	if err == nil && !hasUsers {
		j.Cancelled = true
		endJob(tx, j)
	}
	return err
}

// listsAny reports whether any user in a job's recipient list satisfies match.
func listsAny(r message.Reader, j *state.Job, match func(user string) bool) (bool, error) {
	for number := range j.Audience.GetPages() {
		page, err := pages.GetNoCopy(r, pageKey(j.Id, j.Fingerprint, number))
		if err != nil {
			return false, err
		}
		if slices.ContainsFunc(page.GetUsers(), match) {
			return true, nil
		}
	}
	return false, nil
}

// createJob stores a job, or returns the existing one for a retried request. A single-user job creates its notification and ends
// immediately. Any other job stays open until the leader has fanned it out.
func createJob(tx *fsm.Tx, req *state.CreateJob) (*state.Job, error) {
	j := req.Job
	now := int64(tx.Now())
	old, err := jobOf(tx, j.Id)
	switch {
	case err != nil:
		return nil, err
	case old != nil && old.Fingerprint != j.Fingerprint:
		return nil, fsm.Errorf(fsm.Conflict, "the idempotency key was already used for a different request")
	case old != nil:
		return summary(old), nil
	}

	j.Resendable = tx.Level() >= ResendLevel
	j.Plan.Express = j.Plan.Express && tx.Level() >= ResendLevel
	j.CreatedAt = now
	j.EstimatedStart = max(now, j.EstimatedStart)
	if !j.Plan.Local {
		j.Plan.Start = max(now, j.Plan.Start)
	}

	if j.User != "" {
		if err := addNotification(tx, j.User, notificationID(j.Id, 0), j.Plan, true); err != nil {
			return nil, err
		}
		endJob(tx, j)
		return summary(j), nil
	}

	// A job with a local start time is due when that time is reached in the earliest time zone.
	j.Due = j.Plan.Start
	if j.Plan.Local {
		j.Due = max(now, j.Plan.Start-MaxUTCOffsetMillis)
	}

	openJobs.PutNoCopy(tx, string(j.Id), j)
	moveEntry(tx, queueEntry{}, jobEntry(j))
	return summary(j), nil
}

// endJob moves a job to endedJobs, keeping only the fields needed to report its status.
func endJob(tx *fsm.Tx, j *state.Job) {
	for number := range j.Audience.GetPages() {
		pages.Delete(tx, pageKey(j.Id, j.Fingerprint, number))
	}

	if j.Due != 0 {
		moveEntry(tx, jobEntry(j), queueEntry{})
		openJobs.Delete(tx, string(j.Id))
	}

	ended := summary(j)
	ended.Due = 0
	ended.KeepUntil = int64(tx.Now()) + Retention
	if !j.Cancelled {
		ended.KeepUntil = max(ended.KeepUntil, j.Plan.Start+Retention)
	}

	endedJobs.PutNoCopy(tx, string(j.Id), ended)
	expireAt(tx, endedJobs.Prefix, string(j.Id), ended.KeepUntil)
}

// fanOut creates a job's notifications for a batch of users, unless the job was cancelled. It is idempotent.
//
// The leader may have read the batch before one of its users was erased. fanOut therefore skips a recently erased user and returns
// the erasure's id, unless req already has that id, which proves that the batch was read after the erasure.
func fanOut(tx *fsm.Tx, req *state.FanOut) (*state.FannedOut, error) {
	result := &state.FannedOut{}
	if tombstone, err := tombstones.GetNoCopy(tx, string(req.Job)); err != nil || tombstone != nil {
		return result, err
	}

	id := notificationID(req.Job, req.Run)
	for _, user := range req.Users {
		tombstone, err := erasures.GetNoCopy(tx, erasureKey(user))
		if err != nil {
			return nil, err
		}

		erasure := xxh3.HashStringSeed(user, uint64(tombstone.GetKeepUntil()))
		if tombstone != nil && !slices.Contains(req.Erasures, erasure) {
			result.Erasures = append(result.Erasures, erasure)
			continue
		}

		if err := addNotification(tx, user, id, req.Plan, false); err != nil {
			return nil, err
		}
	}
	return result, nil
}

// advance records the progress of a job's fan-out. A nil cursor ends the current run; the job then ends too, unless req.Start
// schedules another run. req.Steps must equal the number of advances so far (Job.Steps), so that
// a stale or repeated command has no effect.
func advance(tx *fsm.Tx, req *state.Advance) (*state.Empty, error) {
	j, err := openJobs.GetNoCopy(tx, string(req.Job))
	if err != nil || j == nil || j.Steps != req.Steps {
		return &state.Empty{}, err
	}

	j.Steps++
	if req.Cursor == nil && req.Start == 0 {
		endJob(tx, j)
		return &state.Empty{}, nil
	}

	before := jobEntry(j)
	j.Cursor = req.Cursor
	j.Due = int64(tx.Now()) // move to the back of the queue, so that jobs run round-robin
	if req.Start != 0 {
		j.Plan.Start = req.Start
	}

	if req.Cursor == nil {
		j.Run++
		j.Due = max(j.Due, req.Start)
	}

	openJobs.PutNoCopy(tx, string(j.Id), j)
	moveEntry(tx, before, jobEntry(j))
	return &state.Empty{}, nil
}

// jobWork returns an open job and, if the job has a recipient list, the page of that list that its cursor points to.
func jobWork(v *fsm.View, id string) (*state.Work, error) {
	j, err := openJobs.GetNoCopy(v, id)
	if err != nil {
		return nil, err
	}
	if j == nil {
		return nil, errCorruptQueue
	}

	page, err := pages.GetNoCopy(v, pageKey(j.Id, j.Fingerprint, j.Cursor.GetPage()))
	return &state.Work{Job: j, Page: page}, err
}

// cancelJob cancels a job. For a multi-user job, markCancelled must have been applied in all shards first.
func cancelJob(tx *fsm.Tx, req *state.JobRef) (*state.Empty, error) {
	j, err := jobOf(tx, req.Job)
	if err != nil || j == nil || j.Cancelled {
		return &state.Empty{}, err
	}

	j.Cancelled = true
	if j.Due != 0 {
		endJob(tx, j)
		return &state.Empty{}, nil
	}

	endedJobs.PutNoCopy(tx, string(j.Id), j)
	n, err := singleUserNotification(tx, j)
	if err != nil || n == nil {
		return &state.Empty{}, err
	}

	return &state.Empty{}, updateNotification(tx, n, func() error {
		n.Cancelled = true
		return nil
	})
}

// singleUserNotification returns the notification of a single-user job, or nil.
func singleUserNotification(r message.Reader, j *state.Job) (*state.Notification, error) {
	if j.User == "" {
		return nil, nil
	}
	return notifications.GetNoCopy(r, userKey(j.User)+string(notificationID(j.Id, 0)))
}

// markCancelled stores a tombstone that keeps this shard from creating or starting any of the job's deliveries.
func markCancelled(tx *fsm.Tx, req *state.JobRef) (*state.Empty, error) {
	tombstone, err := tombstones.GetNoCopy(tx, string(req.Job))
	if err == nil && tombstone == nil {
		tombstones.Put(tx, string(req.Job), &state.Marker{KeepUntil: int64(tx.Now()) + tombstoneTTL})
	}
	return &state.Empty{}, err
}

// readJob returns a job's summary. It includes totals only for a single-user job; other jobs have totals in every shard.
func readJob(v *fsm.View, req *state.JobRef) (*state.JobState, error) {
	j, err := jobOf(v, req.Job)
	if err != nil || j == nil {
		return &state.JobState{}, err
	}

	result := &state.JobState{Job: summary(j), Totals: &state.Totals{}}
	n, err := singleUserNotification(v, j)
	if n != nil {
		result.Totals.Recipients = 1
		for _, d := range n.Deliveries {
			tallyOf(d).addTo(result.Totals, "", d.Channel)
		}
	}
	return result, err
}

// maxJobsScanned is the number of rows, both open jobs and pages, after which one query stops scanning.
const maxJobsScanned = 10_000

func listJobs(v *fsm.View, req *state.ListJobs) (*state.Jobs, error) {
	found := &state.Jobs{}
	seen := 0
	var pageErr error
	err := openJobs.Each(v, string(req.After), func(_ string, j *state.Job) bool {
		selected := pattern.Allows(req.Owners, j.Plan.GetTemplate())
		if selected && req.Recipient != "" {
			selected, pageErr = listsAny(v, j, func(user string) bool { return user == req.Recipient })
			seen += int(j.Audience.GetPages())
		}

		if selected {
			listed := summary(j)
			if req.Recipient != "" && j.EstimatedUsers == 1 { // the count is exact for a recipient list
				listed.Plan.Variables = j.Plan.Variables
			}
			found.Jobs = append(found.Jobs, listed)
		}

		if seen++; seen >= maxJobsScanned || len(found.Jobs) == int(req.Limit) {
			found.Last = j.Id
		}
		return found.Last == nil && pageErr == nil
	})
	return found, cmp.Or(err, pageErr)
}
