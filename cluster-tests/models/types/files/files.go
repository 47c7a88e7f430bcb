// Package files checks file uploads in whole-cluster tests. It compares the operations that were acknowledged to clients with the
// final state of the files. It does not replay the shards' logs.
package files

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client"
	sdk "github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
)

const (
	name           = "files"
	space          = "load"
	processingStep = "judge"
)

// The kinds of violations.
const (
	Lost       = "file lost"  // an acknowledged file is missing or has different content, or an upload offset has decreased
	Duplicated = "file twice" // one upload created two files, a deleted file reappeared, or a processing step has two results
)

// Keys of models.CheckResult.Examined.
const (
	statFilesCompared = "files compared with what was uploaded"
	statStepsCompared = "steps with two reports"
)

// Type returns the data type.
func Type() models.Type {
	newLoad := func(callers int) func() models.Load {
		return func() models.Load { return &load{callers: callers} }
	}

	// Chaos runs need twice the usual number of clients, because uploads are slow: each takes several requests but counts as
	// one operation, and waits a long time for an unresponsive node.
	return models.Type{Name: name, ID: pb.TypeID, Machine: machine.Type, Sim: newLoad(1), Chaos: newLoad(2 * models.ChaosCallers)}
}

// load is the workload. It records every upload for the final check.
type load struct {
	callers int

	mu           sync.Mutex
	uploads      []*upload
	largeUploads int // number of uploads that span several blocks
}

// upload is a client's record of one file. The file is named after the upload's number.
type upload struct {
	number, size int
	id           string // empty unless the upload was acknowledged
	// results holds the processing step's Reason as returned by each ReportStep call, or "" if the call failed. Each call sends a
	// different Reason, so the returned one shows which call took effect.
	results               []string
	deleted, mayBeDeleted bool    // deleted: a deletion was acknowledged; mayBeDeleted: one was attempted
	problems              []error // unexpected results of upload attempts
}

// content returns the file's content, which is pseudorandom and determined by its number.
func (u *upload) content() []byte {
	data := make([]byte, u.size)
	_, _ = rand.NewChaCha8(sha256.Sum256(fmt.Append(nil, u.number))).Read(data) // never fails
	return data
}

// call identifies an operation in the recorded history.
type call struct {
	What   string `json:"what"`
	Upload int    `json:"upload"`
}

// DataType implements history.Input.
func (call) DataType() string { return name }

// Describe implements history.Input.
func (c call) Describe() string { return fmt.Sprint(c.What, " of upload ", c.Upload) }

// Prepare implements models.Preparer.
func (*load) Prepare(ctx context.Context, proc *models.Process) error {
	_, err := proc.Client.Files().ConfigureSpace(ctx, space, sdk.SpaceConfig{Steps: []string{processingStep}}, nil)
	return err
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return slices.Repeat([]models.Caller{{Step: l.step}}, l.callers)
}

// maxLargeUploads keeps the total size of large Raft log entries in a run below 2 MiB. Beyond that, nodes truncate their logs regardless of
// --trailing-entries, and the checks need complete logs.
const maxLargeUploads = 10

func (l *load) newUpload(rng *rand.Rand) *upload {
	l.mu.Lock()
	defer l.mu.Unlock()

	u := &upload{number: len(l.uploads), size: rng.IntN(2000)}
	if rng.IntN(16) == 0 && l.largeUploads < maxLargeUploads {
		l.largeUploads++
		u.size += 140_000 // several blocks
	}

	l.uploads = append(l.uploads, u)
	return u
}

// step uploads a file, sends two concurrent reports for its processing step, and deletes the file half of the time.
func (l *load) step(proc *models.Process) error {
	u := l.newUpload(proc.Rand)
	api := proc.Client.Files()
	err := u.upload(proc)
	if err != nil { // retry, as an application would after a restart
		err = u.upload(proc)
	}
	if err != nil {
		return err
	}

	results := make([]string, 2)
	err = proc.Concurrently(len(results), func(proc *models.Process, i int) error {
		return proc.Do(call{"report", u.number}, func(ctx context.Context) (any, error) {
			f, err := api.ReportStep(ctx, u.id, processingStep, sdk.Done, &sdk.ReportStepOptions{Reason: fmt.Sprint("worker ", i)})
			if err == nil {
				results[i] = f.Steps[0].Reason
			}
			return results[i], err
		})
	})

	u.results = results
	if err != nil || proc.Rand.IntN(2) == 0 {
		return err
	}

	u.mayBeDeleted = true
	err = proc.Do(call{"deletion", u.number}, func(ctx context.Context) (any, error) { return nil, api.Delete(ctx, u.id) })
	u.deleted = err == nil
	return err
}

// upload makes one attempt to upload the file. All attempts use the same idempotency key.
func (u *upload) upload(proc *models.Process) error {
	data := u.content()
	o := &sdk.UploadOptions{Name: fmt.Sprint(u.number), Key: fmt.Sprint(u.number), SHA256: fmt.Sprintf("%x", sha256.Sum256(data))}
	return proc.Do(call{"transfer", u.number}, func(ctx context.Context) (any, error) {
		f, err := proc.Client.Files().Space(space).Upload(ctx, bytes.NewReader(data), int64(len(data)), o)
		switch {
		case err == nil && f.Offset != int64(len(data)):
			u.problems = append(u.problems, fmt.Errorf("its last offset was acknowledged, but it has %d of %d bytes", f.Offset, len(data)))
		case err == nil:
			u.id = f.ID
		case errors.Is(err, client.ErrUnavailable), errors.Is(err, client.ErrOutcomeUnknown):
			// A part of the upload may have been stored.
			return nil, fmt.Errorf("%w: %w", client.ErrOutcomeUnknown, err)
		default: // the SDK also returns an error if the offset decreases
			u.problems = append(u.problems, err)
		}
		return u.id, err
	})
}

// Finish implements models.Finisher.
func (l *load) Finish(ctx context.Context, proc *models.Process) (j models.CheckResult) {
	j.Examined = map[string]int{statFilesCompared: 0, statStepsCompared: 0}
	api := proc.Client.Files()
	found := make(map[string][]*sdk.File)
	for f, err := range api.Space(space).List(ctx, &sdk.ListOptions{PageSize: 1000}) {
		if err != nil {
			j.Violations = append(j.Violations, models.Violationf(Lost, "list the files: %v", err))
			return j
		}
		found[f.Name] = append(found[f.Name], f)
	}

	for _, u := range l.uploads {
		j.Add(u.verify(found[fmt.Sprint(u.number)], func(id string) ([]byte, error) {
			content, err := api.Open(ctx, id, nil)
			if err != nil {
				return nil, err
			}
			defer content.Close()
			return io.ReadAll(content)
		}))
	}

	return j
}

// verify compares the client's record with found, the files that have the upload's name at the end of the run. read downloads a file.
func (u *upload) verify(found []*sdk.File, read func(id string) ([]byte, error)) (j models.CheckResult) {
	j.Examined = make(map[string]int)
	violate := func(kind, format string, args ...any) {
		j.Violations = append(j.Violations, models.Violationf(kind, "upload %d: %s", u.number, fmt.Sprintf(format, args...)))
	}

	for _, problem := range u.problems {
		violate(Lost, "%v", problem)
	}

	if len(found) > 1 || (len(found) == 1 && u.deleted) {
		violate(Duplicated, "got %d files; it was deleted: %v", len(found), u.deleted)
	}
	if u.id != "" && len(found) == 0 && !u.mayBeDeleted {
		violate(Lost, "the file %s is missing", u.id)
	}

	results := slices.Clone(u.results)
	for _, f := range found {
		if f.State == sdk.Uploading && u.id == "" {
			continue
		}

		j.Examined[statFilesCompared]++
		if data, err := read(f.ID); err != nil || !bytes.Equal(data, u.content()) {
			violate(Lost, "got %d other bytes and the error %v", len(data), err)
			continue
		}

		if len(f.Steps) == 0 {
			violate(Lost, "its step is missing")
			continue
		}

		results = append(results, f.Steps[0].Reason)
		if f.Steps[0].Reason == "" && slices.ContainsFunc(u.results, func(r string) bool { return r != "" }) {
			violate(Lost, "the result of its step is missing")
		}
	}

	if results = slices.DeleteFunc(results, func(r string) bool { return r == "" }); len(results) > 1 {
		j.Examined[statStepsCompared]++
		if len(slices.Compact(results)) > 1 {
			violate(Duplicated, "its step has had several results")
		}
	}
	return j
}
