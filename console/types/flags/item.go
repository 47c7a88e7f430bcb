package flags

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// testInput is the input of the form that tests flags.
type testInput struct {
	Context string // empty if the form was not sent
	Time    string // RFC 3339, or empty for now
	Problem string // why the input is invalid, if it is
	at      *timestamppb.Timestamp
}

func readTestInput(r *page.Request) (t testInput) {
	if !r.Values.Has("user") && !r.Values.Has("context") {
		return t
	}

	attributes, err := eval.ParseContext([]byte(r.Text("context")))
	if err != nil {
		return testInput{Problem: "Attributes: " + err.Error()}
	}

	if user := r.Get("user"); user != "" {
		attributes[logic.TargetingKey] = user
	}

	if text := r.Get("at"); text != "" {
		at, err := time.Parse("2006-01-02T15:04", text)
		if err != nil {
			return testInput{Problem: "The time must have the form 2030-01-31T09:00."}
		}
		t.at, t.Time = timestamppb.New(at), at.Format(time.RFC3339)
	}

	t.Context = jsonvalue.Format(attributes)
	return t
}

// cause returns the reason for the result of an evaluation as an English clause, such as "rule 2 applies".
func cause(x *pb.ExplainResponse) string {
	switch x.DecidedBy {
	case "kill":
		return "the flag is killed"
	case "state":
		return "the flag is disabled"
	case "prerequisite":
		return fmt.Sprintf("prerequisite %d is not met", x.Position)
	case "rule":
		return fmt.Sprintf("rule %d applies", x.Position)
	case "rollout":
		return "the rollout decides"
	case "default":
		return "no rule applies"
	}

	return "the evaluation fails with " + x.ErrorCode
}

// envResult is the result of a test evaluation of the flag in one environment.
type envResult struct {
	Env      string
	Result   *pb.ExplainResponse
	Absent   bool // the flag does not exist in Env
	Delivery *delivery
}

type itemPage struct {
	header
	Item     *item
	Trial    testInput
	Here     envResult    // in the page's own environment
	Outcomes []*envResult // in all environments, if the test form was submitted
}

func showItem(r *page.Request, p itemRef) (any, error) {
	d := &itemPage{Here: envResult{Env: p.Env}}
	if !p.Segment {
		d.Trial = readTestInput(r)
		d.Here.load(r, p, d.Trial)
	}

	d.load(r, p, func(env string) {
		if d.Trial.Context == "" {
			return
		}

		o := &d.Here
		if env != p.Env {
			o = &envResult{Env: env}
			o.load(r, p, d.Trial)
		}

		d.Outcomes = append(d.Outcomes, o)
	})

	p.loadIfFound(r, &d.Item)

	err := r.Wait()
	if d.Here.Delivery != nil && len(d.Here.Delivery.Problems) > 0 {
		r.Live = page.EverySecond // refresh periodically, because the catalog does not change when a node or SDK catches up
	}
	return d, err
}

func ignoreNotFound(err error) error {
	if serve.KindOf(err) == serve.NotFound {
		return nil
	}
	return err
}

// load fetches the delivery status of o.Env in the background. If the test form was submitted, it also evaluates the flag there.
func (o *envResult) load(r *page.Request, p itemRef, t testInput) {
	p.Env = o.Env
	r.Go("the nodes and SDKs of "+p.Env, func(ctx context.Context) (err error) {
		o.Delivery, err = loadDelivery(ctx, r, p)
		return err
	})

	if t.Context != "" {
		r.Go("the test in "+p.Env, func(ctx context.Context) (err error) {
			o.Result, err = pb.NewFlagsClient(r.Conn).Explain(ctx, &pb.ExplainRequest{Project: p.Project, Env: p.Env, Key: p.Key, Context: t.Context, At: t.at})
			o.Absent = serve.KindOf(err) == serve.NotFound
			return ignoreNotFound(err)
		})
	}
}

// Decided reports whether the evaluation step r determined the test result in the page's environment.
func (d *itemPage) Decided(r rule) bool {
	x := d.Here.Result
	return x.GetDecidedBy() == r.Kind && int(x.GetPosition()) == r.Position
}

// testAll evaluates all flags of a set for the input of the test form.
func testAll(r *page.Request, p itemRef) (any, error) {
	var d struct {
		header
		Trial testInput
		Found *pb.ExplainAllResponse
	}

	d.load(r, p, nil)
	if d.Trial = readTestInput(r); d.Trial.Context != "" {
		r.GoRequired(page.Into(&d.Found, pb.NewFlagsClient(r.Conn).ExplainAll, &pb.ExplainAllRequest{
			Project: p.Project, Env: p.Env, Context: d.Trial.Context, At: d.Trial.at, Text: r.Get("q"), PageSize: 2 * pageSize, PageToken: r.Get("cursor"),
		}))
	}

	return &d, r.Wait()
}

func showHistory(r *page.Request, p itemRef) (any, error) {
	return loadListing(r, p, func(ctx context.Context) (*pb.HistoryResponse, error) {
		c := pb.NewFlagsClient(r.Conn)
		return flagOrSegment(p, c.History, c.SegmentHistory)(ctx, &pb.HistoryRequest{Project: p.Project, Env: p.Env, Key: p.Key, PageSize: 20, PageToken: r.Get("cursor")})
	})
}
