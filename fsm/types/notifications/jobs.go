package notifications

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// markersKept is how long a cancellation is remembered, in milliseconds. No notification waits that long.
const markersKept = 2 * Retention

// jobOf returns the stored job, or nil.
func jobOf(r message.Reader, id []byte) (*state.Job, error) {
	if j, err := endedJobs.Borrow(r, string(id)); err != nil || j != nil {
		return j, err
	}
	return openJobs.Borrow(r, string(id))
}

// summary returns a job without its large parts.
func summary(j *state.Job) *state.Job {
	return &state.Job{
		Id: j.Id, Fingerprint: j.Fingerprint, User: j.User, Cron: j.Cron, Author: j.Author, CreatedAt: j.CreatedAt,
		EstimatedStart: j.EstimatedStart, EstimatedUsers: j.EstimatedUsers, Due: j.Due, Run: j.Run, Steps: j.Steps, Cancelled: j.Cancelled,
		Plan: &state.Plan{Template: j.Plan.Template, Channels: j.Plan.Channels},
	}
}

func pageKey(job []byte, fingerprint uint64, number uint32) string {
	return string(job) + numberKey(fingerprint) + numberKey(uint64(number))
}

// storePages stores pages for a day, within which their job must be created.
func storePages(tx *fsm.Tx, q *state.StorePages) (*state.Empty, error) {
	if j, err := jobOf(tx, q.Job); err != nil || j != nil {
		return &state.Empty{}, err
	}

	for i, page := range q.Pages {
		key := pageKey(q.Job, q.Fingerprint, q.First+uint32(i))
		pages.Keep(tx, key, page)
		expireAt(tx, pages.Prefix, key, int64(tx.Now())+Day)
	}
	return &state.Empty{}, nil
}

// sweepPage deletes a page unless its job needs it.
func sweepPage(tx *fsm.Tx, key string) error {
	j, err := openJobs.Borrow(tx, key[:min(JobIDSize, len(key))])
	if err != nil {
		return err
	}

	page, err := pages.Borrow(tx, key)
	switch {
	case page == nil:
	case j == nil:
		pages.Delete(tx, key)
	default:
		expireAt(tx, pages.Prefix, key, int64(tx.Now())+Retention)
	}
	return err
}

func createJob(tx *fsm.Tx, q *state.CreateJob) (*state.Job, error) {
	j, now := q.Job, int64(tx.Now())
	old, err := jobOf(tx, j.Id)
	switch {
	case err != nil:
		return nil, err
	case old != nil && old.Fingerprint != j.Fingerprint:
		return nil, fsm.Errorf(fsm.Conflict, "the idempotency key was already used for a different request")
	case old != nil:
		return summary(old), nil
	}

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

	j.Due = j.Plan.Start
	if j.Plan.Local {
		j.Due = max(now, j.Plan.Start-EarliestZone)
	}

	openJobs.Keep(tx, string(j.Id), j)
	moveEntry(tx, entry{}, jobEntry(j))
	return summary(j), nil
}

// endJob keeps only what the status of a job needs.
func endJob(tx *fsm.Tx, j *state.Job) {
	for number := range j.Audience.GetPages() {
		pages.Delete(tx, pageKey(j.Id, j.Fingerprint, number))
	}

	if j.Due != 0 {
		moveEntry(tx, jobEntry(j), entry{})
		openJobs.Delete(tx, string(j.Id))
	}

	ended := summary(j)
	ended.Due, ended.KeepUntil = 0, int64(tx.Now())+Retention
	if !j.Cancelled {
		ended.KeepUntil = max(ended.KeepUntil, j.Plan.Start+Retention)
	}

	endedJobs.Keep(tx, string(j.Id), ended)
	expireAt(tx, endedJobs.Prefix, string(j.Id), ended.KeepUntil)
}

func fanOut(tx *fsm.Tx, q *state.FanOut) (*state.Empty, error) {
	if marker, err := markers.Borrow(tx, string(q.Job)); err != nil || marker != nil {
		return &state.Empty{}, err
	}

	id := notificationID(q.Job, q.Run)
	for _, user := range q.Users {
		if err := addNotification(tx, user, id, q.Plan, false); err != nil {
			return nil, err
		}
	}
	return &state.Empty{}, nil
}

func advance(tx *fsm.Tx, q *state.Advance) (*state.Empty, error) {
	j, err := openJobs.Borrow(tx, string(q.Job))
	if err != nil || j == nil || j.Steps != q.Steps {
		return &state.Empty{}, err
	}

	j.Steps++
	if q.Cursor == nil && q.Start == 0 {
		endJob(tx, j)
		return &state.Empty{}, nil
	}

	before := jobEntry(j)
	j.Cursor, j.Due = q.Cursor, int64(tx.Now()) // behind the other jobs of its lane, so that they take turns
	if q.Start != 0 {
		j.Plan.Start = q.Start
	}

	if q.Cursor == nil {
		j.Run++
		j.Due = max(j.Due, q.Start)
	}

	openJobs.Keep(tx, string(j.Id), j)
	moveEntry(tx, before, jobEntry(j))
	return &state.Empty{}, nil
}

func jobWork(v *fsm.View, id string) (*state.Work, error) {
	j, err := openJobs.Borrow(v, id)
	if err != nil {
		return nil, err
	}
	if j == nil {
		return nil, errEntry
	}

	page, err := pages.Borrow(v, pageKey(j.Id, j.Fingerprint, j.Cursor.GetPage()))
	return &state.Work{Job: j, Page: page}, err
}

// cancelJob cancels a job. One with several users needs markCancelled in all shards first.
func cancelJob(tx *fsm.Tx, q *state.JobRef) (*state.Empty, error) {
	j, err := jobOf(tx, q.Job)
	if err != nil || j == nil || j.Cancelled {
		return &state.Empty{}, err
	}

	j.Cancelled = true
	if j.Due != 0 {
		endJob(tx, j)
		return &state.Empty{}, nil
	}

	endedJobs.Keep(tx, string(j.Id), j)
	n, err := onlyNotification(tx, j)
	if err != nil || n == nil {
		return &state.Empty{}, err
	}

	return &state.Empty{}, change(tx, n, func() error {
		n.Cancelled = true
		return nil
	})
}

// onlyNotification returns the notification of a job with one user, or nil.
func onlyNotification(r message.Reader, j *state.Job) (*state.Notification, error) {
	if j.User == "" {
		return nil, nil
	}
	return notifications.Borrow(r, userKey(j.User)+string(notificationID(j.Id, 0)))
}

func markCancelled(tx *fsm.Tx, q *state.JobRef) (*state.Empty, error) {
	marker, err := markers.Borrow(tx, string(q.Job))
	if err == nil && marker == nil {
		markers.Put(tx, string(q.Job), &state.Marker{KeepUntil: int64(tx.Now()) + markersKept})
	}
	return &state.Empty{}, err
}

func readJob(v *fsm.View, q *state.JobRef) (*state.JobState, error) {
	j, err := jobOf(v, q.Job)
	if err != nil || j == nil {
		return &state.JobState{}, err
	}

	result := &state.JobState{Job: summary(j), Totals: &state.Totals{}}
	n, err := onlyNotification(v, j)
	if n != nil {
		result.Totals.Recipients = 1
		for _, d := range n.Deliveries {
			tallyOf(d).addTo(result.Totals, "", d.Channel)
		}
	}
	return result, err
}

// maxJobsSeen is the number of open jobs that one query looks at.
const maxJobsSeen = 10_000

func listJobs(v *fsm.View, q *state.ListJobs) (*state.Jobs, error) {
	found := &state.Jobs{}
	seen := 0
	err := openJobs.Each(v, string(q.After), func(_ string, j *state.Job) bool {
		if pattern.Allows(q.Owners, j.Plan.GetTemplate()) {
			found.Jobs = append(found.Jobs, summary(j))
		}
		if seen++; seen == maxJobsSeen || len(found.Jobs) == int(q.Limit) {
			found.Last = j.Id
		}
		return found.Last == nil
	})
	return found, err
}
