// Package worker runs the processing steps of uploaded files: virus scans, image and video conversion, text indexing and digests. It
// consumes tasks from a queue and reports the results through the SDK. It is the only code that decodes uploaded content, which keeps
// untrusted input away from the nodes.
package worker

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/queues"
)

// Config holds the settings of "holdfast file worker".
type Config struct {
	// Clamd is the address of clamd. If it is empty, this worker does not run scans.
	Clamd string
	// ScanLimit is the size of the largest file to scan, in bytes.
	ScanLimit   int64
	Concurrency int
	// MaxMegapixels is the size of the largest image to decode, in millions of pixels.
	MaxMegapixels int
	// Decoder is the command line of a process that calls DecodeImage.
	Decoder   []string
	TimeLimit time.Duration // maximum duration of one processing step
	Log       *slog.Logger
}

// postponeDelay is how long a task is postponed when it is blocked by a problem that the operator must fix. Postponing does not count as
// an attempt.
const postponeDelay = 5 * time.Second

// step is a processing step, such as a virus scan. It processes the job's file and returns a report. If it returns an error, the task
// is retried.
type step func(context.Context, *job) (*stepReport, error)

// stepReport is the result of a step. files.ReportStepOptions describes its fields.
type stepReport struct {
	State    files.StepState
	Reason   string
	Metadata map[string]string
	Words    []string
	SHA256   string
}

// Run processes tasks until ctx is cancelled.
func Run(ctx context.Context, c *client.Client, cfg Config) error {
	steps := map[string]step{pb.Image: convertImage, pb.Video: convertVideo, pb.Text: extractWords, pb.Digest: computeDigest}
	if cfg.Clamd != "" {
		steps[pb.Scan] = scan
	} else {
		cfg.Log.Info("files with the step scan wait, because this worker has no --clamd")
	}

	// Each step has its own concurrency slots, so that a scan never waits for a conversion, nor a thumbnail for a video.
	group, ctx := errgroup.WithContext(ctx)
	for name, run := range steps {
		w := c.Queues().NewWorker([]string{files.Queue}, &queues.WorkerOptions{Concurrency: cfg.Concurrency, Logger: cfg.Log})
		w.Handle(name, queues.JSON(func(ctx context.Context, _ *queues.Task, task files.Task) error {
			j := &job{Config: cfg, files: c.Files()}
			err := j.do(ctx, task, name, run)
			if errors.Is(err, client.ErrPermission) { // not caused by the file, so it must not count as an attempt
				cfg.Log.Warn("the worker's key lacks a grant; the step waits", "space", task.Space, "error", err)
				return queues.Postpone(postponeDelay)
			}
			return err
		}))
		group.Go(func() error { return w.Run(ctx) })
	}

	return group.Wait()
}

// job is one run of a processing step on one file.
type job struct {
	Config
	files *files.Service
	file  *files.File
	dir   string // for temporary files
}

// do runs the named step for a task's file and reports the result. It does nothing if the file is gone or no longer needs the step.
func (j *job) do(ctx context.Context, task files.Task, name string, run step) (err error) {
	if j.file, err = j.files.Get(ctx, task.FileID); errors.Is(err, client.ErrNotFound) {
		// Get also returns ErrNotFound if the worker's key has no grant for the file's space. Check access to the space, so that a
		// missing grant is not mistaken for a deleted file, which would complete the task.
		if _, err = j.files.GetSpace(ctx, task.Space); errors.Is(err, client.ErrNotFound) {
			return nil
		}
		return err
	}

	if err != nil {
		return err
	}

	if !needsRun(j.file, name, task.Run) {
		return nil
	}

	if j.dir, err = os.MkdirTemp("", "holdfast-step-"); err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(j.dir) }() // leftover files do not affect the result

	stepCtx, cancel := context.WithTimeout(ctx, j.TimeLimit)
	defer cancel()

	report, err := run(stepCtx, j)
	switch timedOut := stepCtx.Err() != nil; {
	case ctx.Err() != nil: // the worker is stopping, so a failure is not caused by the file
		return ctx.Err()
	case timedOut:
		return queues.Permanent(fmt.Errorf("it took longer than %v", j.TimeLimit))
	case err != nil:
		return err
	}

	opts := &files.ReportStepOptions{Run: task.Run, Reason: report.Reason, Metadata: report.Metadata, Words: report.Words, SHA256: report.SHA256}
	_, err = j.files.ReportStep(ctx, task.FileID, name, report.State, opts)
	return err
}

// needsRun reports whether the given run of a step is the current one, and still needs a result.
func needsRun(file *files.File, name string, run uint32) bool {
	return slices.ContainsFunc(file.Steps, func(s files.Step) bool {
		// A failed step runs again if an operator retries its task. For a rejected file, only a scan is retried.
		isOpen := s.State == files.Waiting || s.State == files.Running || s.State == files.Failed
		mayRun := file.State != files.Refused || name == pb.Scan || s.State != files.Failed
		return s.Name == name && s.Run == run && isOpen && mayRun
	})
}

// newReport returns a report with the given state and a formatted reason.
func newReport(state files.StepState, format string, args ...any) *stepReport {
	return &stepReport{State: state, Reason: sanitizeText(fmt.Sprintf(format, args...), maxReason)}
}

const maxReason = 300 // bytes

// sanitizeText sanitizes text from a file or an external tool: it removes control characters and invalid UTF-8, and truncates the text.
func sanitizeText(text string, limit int) string {
	text = strings.Join(strings.FieldsFunc(text, func(r rune) bool { return r <= ' ' || r == '\x7f' }), " ")
	return strings.ToValidUTF8(text[:min(len(text), limit)], "")
}

func (j *job) open(ctx context.Context) (io.ReadCloser, error) {
	return j.files.Open(ctx, j.file.ID, &files.OpenOptions{Unscanned: true})
}

// inputName is the name of the downloaded file in the job's directory. It has no extension, so that external tools cannot infer a
// format from it.
const inputName = "input"

// download copies the file to inputName in the job's directory.
func (j *job) download(ctx context.Context) error {
	content, err := j.open(ctx)
	if err != nil {
		return err
	}
	defer content.Close()

	out, err := os.Create(filepath.Join(j.dir, inputName))
	if err != nil {
		return err
	}

	_, err = io.Copy(out, content)
	return errors.Join(err, out.Close())
}

// skipIfMissing returns a "skipped" report if one of the programs is not installed, and nil otherwise.
func skipIfMissing(programs ...string) *stepReport {
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			return newReport(files.Skipped, "%s is not installed on the worker", program)
		}
	}
	return nil
}

// execute runs a program in the job's directory, and returns up to limit bytes of its standard output.
func (j *job) execute(ctx context.Context, limit int, program string, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = j.dir

	// Do not pass the worker's environment, which may contain secrets.
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}

	// Kill the whole process group on cancellation, because an image decoder runs vips as a child.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return capture(cmd, limit)
}

// capture runs cmd, and returns up to limit bytes of its standard output. An error includes the start of its standard error.
func capture(cmd *exec.Cmd, limit int) ([]byte, error) {
	output := &prefixWriter{limit: limit}
	stderr := &prefixWriter{limit: maxReason}
	cmd.Stdout = output
	cmd.Stderr = stderr

	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("%s: %w: %s", filepath.Base(cmd.Path), err, stderr.kept.Bytes())
	}
	return output.kept.Bytes(), nil
}

// prefixWriter keeps the first limit bytes that are written to it, and discards the rest.
type prefixWriter struct {
	kept  bytes.Buffer
	limit int
}

func (b *prefixWriter) Write(p []byte) (int, error) {
	b.kept.Write(p[:min(len(p), b.limit-b.kept.Len())])
	return len(p), nil
}

// computeDigest implements the "digest" processing step. It hashes a file that was concatenated from partial uploads.
func computeDigest(ctx context.Context, j *job) (*stepReport, error) {
	content, err := j.open(ctx)
	if err != nil {
		return nil, err
	}
	defer content.Close()

	digest := sha256.New()
	_, err = io.Copy(digest, content)
	return &stepReport{State: files.Done, SHA256: hex.EncodeToString(digest.Sum(nil))}, err
}
