package files

import (
	"context"
	"fmt"
	"io"
	"net/http"

	filespb "github.com/holdfastdb/holdfast/api/pb/files"
)

// Queue is the name of the task queue for all processing steps. A task's type is the name of its step, and its payload is a [Task].
const Queue = filespb.Queue

// Task is the JSON payload of a task in [Queue].
type Task struct {
	FileID string `json:"file_id"`
	Space  string `json:"space"`
	// Run identifies the run of the step. Pass it to [ReportStepOptions.Run].
	Run uint32 `json:"run,omitempty"`
}

// StepState is the progress or the result of a processing step.
type StepState string

// The states of a processing step.
const (
	Waiting  StepState = filespb.Waiting // the step has no task yet
	Running  StepState = filespb.Running // the step has a task
	Done     StepState = filespb.Done
	Skipped  StepState = filespb.Skipped // the step does not apply to the file, or the worker cannot process it
	Failed   StepState = filespb.Failed
	Rejected StepState = filespb.Rejected // the step has rejected the file, which is then Refused
)

// The results of a virus scan.
const (
	Clean     StepState = filespb.Clean
	Infected  StepState = filespb.Infected
	Unscanned StepState = filespb.Unscanned // the scanner could not check the whole file
)

// Step is a processing step of one file, such as a virus scan.
type Step struct {
	Name  string
	State StepState
	// Reason is the explanation that was reported with the result.
	Reason string
	// TaskID is the id of the step's task in [Queue].
	TaskID string
	// Run is 0 for the run after the upload, and increases with each rerun.
	Run uint32
}

// DerivedFile is an output of a processing step, such as a thumbnail. To read it, set [OpenOptions.Derived].
type DerivedFile struct {
	Name string
	// Size is in bytes.
	Size        int64
	ContentType string
	URL         string
}

// ReportStepOptions are the options of [Service.ReportStep].
type ReportStepOptions struct {
	// Run is [Task.Run]. If the step has been restarted since, the error is client.ErrConflict.
	Run uint32
	// Reason explains the result, such as why the step has failed.
	Reason string
	// Metadata is added to that of the file.
	Metadata map[string]string
	// Words are search terms for [ListOptions.Word]: at most 200 per step, and 400 per file.
	Words []string
	// SHA256 is the digest of the file in hex. Only the "digest" step may set it.
	SHA256 string
}

// ReportStep stores the result of a processing step and returns the updated file. The result is Done, Skipped, Failed or
// Rejected, or for the "scan" step, Clean, Infected or Unscanned. Once a run has a result, later reports are ignored. ReportStep
// requires the admin role.
func (s *Service) ReportStep(ctx context.Context, fileID, step string, result StepState, opts *ReportStepOptions) (*File, error) {
	o := valueOf(opts)
	info, err := s.api.ReportStep(ctx, &filespb.FileStepReport{
		FileId:   fileID,
		Name:     step,
		State:    string(result),
		Reason:   o.Reason,
		Metadata: o.Metadata,
		Words:    o.Words,
		Sha256:   o.SHA256,
		Run:      o.Run,
	})
	if err != nil {
		return nil, err
	}
	return fileOf(info), nil
}

// RerunStep runs a step of a file again, or for the first time if it was added to the space later, and returns without waiting for the
// result. The previous verdict applies until then. The error is client.ErrConflict if the upload is incomplete, or if another step has
// rejected the file. RerunStep requires the admin role.
func (s *Service) RerunStep(ctx context.Context, fileID, step string) (*File, error) {
	info, err := s.api.RerunStep(ctx, &filespb.RerunFileStepRequest{FileId: fileID, Name: step})
	if err != nil {
		return nil, err
	}
	return fileOf(info), nil
}

// RerunStepOptions are the options of [Space.RerunStep].
type RerunStepOptions struct {
	// OnlyIncomplete selects the files that lack the step, or for which it is Failed, Skipped or Unscanned.
	OnlyIncomplete bool
	// Progress is called with the totals so far, after each page of files.
	Progress func(RerunResult)
}

// RerunResult counts the files that [Space.RerunStep] has handled.
type RerunResult struct {
	Examined int64
	// Started is the number of files for which the step will run.
	Started int64
}

// RerunStep does the same as [Service.RerunStep] for all files of the space, newest first, and skips those for which the step cannot
// run. After an error, the result counts the pages that were completed, and it is safe to call RerunStep again.
func (s *Space) RerunStep(ctx context.Context, step string, opts *RerunStepOptions) (RerunResult, error) {
	o := valueOf(opts)
	var result RerunResult
	for token := ""; ; {
		req := &filespb.RerunSpaceStepRequest{Space: s.name, Name: step, OnlyIncomplete: o.OnlyIncomplete, PageToken: token}
		resp, err := s.service.api.RerunSpaceStep(ctx, req)
		if err != nil {
			return result, err
		}

		result.Examined += int64(resp.Examined)
		result.Started += int64(resp.Started)
		if o.Progress != nil {
			o.Progress(result)
		}

		if token = resp.NextPageToken; token == "" {
			return result, nil
		}
	}
}

// UploadDerived stores size bytes of content as a derived file, such as a thumbnail. If a derived file with that name exists, it is not
// overwritten, so a task may safely run twice. UploadDerived requires the admin role.
func (s *Service) UploadDerived(ctx context.Context, fileID, name string, content io.ReaderAt, size int64) error {
	transfer := s.c.NewTransfer()
	for {
		resp, err := transfer.Send(ctx, http.MethodPut, derivedPath(fileID, name), nil, io.NewSectionReader(content, 0, size), size)
		if err == nil {
			_ = resp.Body.Close() // the status has confirmed that the file is stored
			return nil
		}
		if err := transfer.Retry(ctx, err); err != nil {
			return fmt.Errorf("store %s of the file %s: %w", name, fileID, err)
		}
	}
}
