package limits

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/replay"
)

const (
	maxLogBytes  = 32 << 20 // after decompression
	maxRequests  = 100_000
	maxLines     = 2 * maxRequests // also bounds the time spent on lines that cannot be parsed
	tooLargeHint = "use holdfast limit replay for larger logs"
)

var (
	ruleFields  = policyFields.Only("rate_limit", "time_window", "algorithm", "burst_capacity", "calendar")
	draftFields = slices.Concat(ruleFields, form.Fields{{Name: "key", Label: "Identify clients by", Choices: replay.Keys()}})
)

// replayer runs one replay at a time, because replaying an access log competes with the node's regular traffic for memory and CPU.
type replayer struct{ busy atomic.Bool }

// replayResult is the result of a replay, as shown on the page.
type replayResult struct {
	replay.Result
	Share  float64 // the fraction of requests that were denied
	Editor string  // the URL of the policy editor, prefilled with the replayed limit
}

func (p *replayer) replay(r *page.Request) (page.Done, error) {
	// This call is only an authorization check. The replay itself calls no service that would reject a user without a role for limits.
	if _, err := pb.NewPoliciesClient(r.Conn).ListPolicies(r.Context(), &pb.ListPoliciesRequest{PageSize: 1}); err != nil {
		return page.Done{}, err
	}

	draft, input := &pb.CreatePolicyRequest{}, draftFields.Changed(nil, r.Values)
	if err := ruleFields.Fill(draft, input); err != nil {
		return page.Done{}, err
	}

	limiter, err := replay.NewLimiter(replay.Limit{Algorithm: draft.Algorithm, Calendar: draft.Calendar, Rate: draft.RateLimit, Burst: draft.BurstCapacity, Window: draft.TimeWindow}, "")
	if err != nil {
		return page.Done{}, page.Invalidf("%v", err)
	}
	if !slices.Contains(replay.Keys(), r.Get("key")) {
		return page.Done{}, page.Invalidf("key: use one of %s", strings.Join(replay.Keys(), ", "))
	}
	if p.busy.Swap(true) {
		return page.Done{}, serve.Errorf(serve.Overloaded, "this node is replaying another log: try again in a few seconds")
	}
	defer p.busy.Store(false)

	requests, skipped, err := readUpload(r)
	if err != nil {
		return page.Done{}, page.Invalidf("access log: %v", err)
	}

	d := &replayResult{Result: replay.Result{Skipped: skipped}, Editor: editorURL(r.Get("policy"), ruleFields, input)}
	for _, logged := range requests {
		if r.Context().Err() != nil {
			return page.Done{}, page.Invalidf("the replay took too long: %s", tooLargeHint)
		}
		d.Count(logged, limiter.Allow(logged))
	}

	d.Finish(20)
	d.Share = float64(d.Denied) / float64(max(d.Requests, 1))
	command := form.Command("limit replay", append(ruleFields.Flags(draft), "--key="+r.Get("key")), "access.log")
	return page.Done{Message: "Replayed the log. Nothing was stored.", Command: command, Show: d}, nil
}

// readUpload parses the uploaded access log, which may be gzipped. It returns the requests and the number of skipped lines.
func readUpload(r *page.Request) ([]replay.Request, int, error) {
	file, header, err := r.HTTP.FormFile("log")
	if err != nil {
		return nil, 0, page.Invalidf("choose a file")
	}
	defer file.Close()

	log := &io.LimitedReader{R: file, N: maxLogBytes + 1}
	if strings.HasSuffix(header.Filename, ".gz") {
		if log.R, err = gzip.NewReader(file); err != nil {
			return nil, 0, err
		}
	}

	count := 0
	requests, skipped, err := replay.Read(io.TeeReader(log, new(lineLimit)), r.Get("key"), func(int) error {
		if count++; count > maxRequests {
			return fmt.Errorf("more than %s requests: %s", page.Number(maxRequests), tooLargeHint)
		}
		return r.Context().Err()
	})

	if log.N == 0 {
		err = fmt.Errorf("more than %s: %s", page.Bytes(maxLogBytes), tooLargeHint)
	}
	return requests, skipped, err
}

// lineLimit is a writer that only counts lines, and fails once there are more than maxLines.
type lineLimit struct{ lines int }

func (l *lineLimit) Write(b []byte) (int, error) {
	if l.lines += bytes.Count(b, []byte("\n")); l.lines > maxLines {
		return 0, fmt.Errorf("more than %s lines: %s", page.Number(maxLines), tooLargeHint)
	}
	return len(b), nil
}
