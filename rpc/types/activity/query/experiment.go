package query

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/abtest"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// exposureEvent is the name, from Segment's specification, of the event that records that a person saw a variant.
const exposureEvent = "Experiment Viewed"

// experiment evaluates an A/B test. A person belongs to the first variant they saw, and converts by reaching the goal afterwards.
type experiment struct {
	req            *pb.ActivityQuestion
	people         *people
	exposure, goal condition
	variants       grouping
	subjects       []subject // by person
}

// subject is what a person has done in an experiment.
type subject struct {
	firstView, lastGoal    int64
	variant                int32
	hasViewed, isCrossover bool
}

func planExperiment(p *planner, req *pb.ActivityQuestion) analysis {
	if req.ExperimentId == "" || req.Control == "" || (req.Goal.GetEvent() == "" && len(req.Goal.GetFilters()) == 0) {
		p.Failf("an experiment needs experiment_id, control and goal")
	}

	p.Text("control", req.Control)
	if confidence := cmp.Or(req.Confidence, 0.95); !(confidence >= 0.5 && confidence <= 0.9999) {
		p.Failf("confidence is %v: use 0.5 to 0.9999", confidence)
	}

	p.AtMost("weights", len(req.Weights), 100, "entries")
	for _, weight := range req.Weights {
		if !(weight > 0 && weight < 1e15) {
			p.Failf("each of the weights must be a positive number")
		}
	}

	isOwn := &pb.ActivityFilter{Field: propertyPrefix + "experiment_id", Value: structpb.NewStringValue(req.ExperimentId)}
	hasVariant := &pb.ActivityFilter{Field: propertyPrefix + "variation_name", Op: "ne", Value: structpb.NewNullValue()}
	return &experiment{
		req: req, people: p.people, variants: p.grouping(propertyPrefix + "variation_name"),
		exposure: p.condition(exposureEvent, []*pb.ActivityFilter{isOwn, hasVariant}), goal: p.condition(req.Goal.GetEvent(), req.Goal.GetFilters()),
	}
}

func (x *experiment) add(e *event.Event, matches bool) {
	isView, isGoal := matches && x.exposure.matches(e), matches && x.goal.matches(e)
	if !isView && !isGoal {
		return
	}

	person := x.people.of(e)
	if int(person) == len(x.subjects) {
		x.subjects = append(x.subjects, subject{})
	}

	s := &x.subjects[person]
	if isGoal {
		s.lastGoal = max(s.lastGoal, e.Time)
	}
	if !isView {
		return
	}

	variant := x.variants.groupOf(e)
	s.isCrossover = s.isCrossover || (s.hasViewed && variant != s.variant)

	order := cmp.Or(cmp.Compare(e.Time, s.firstView), cmp.Compare(x.variants.texts[variant], x.variants.texts[s.variant]))
	if !s.hasViewed || order < 0 {
		s.hasViewed = true
		s.firstView = e.Time
		s.variant = variant
	}
}

func (*experiment) endPartition() {}

func (x *experiment) size() (int, error) {
	const bytesPerSubject = 2 * 24 // including spare capacity
	if x.variants.bytes > serve.MaxPageBytes {
		return 0, errTooLong
	}
	return bytesPerSubject * len(x.subjects), nil
}

func (x *experiment) result(ctx context.Context, into *pb.ActivityAnswer) error {
	samples := make(map[string]abtest.Sample)
	for _, s := range x.subjects {
		if !s.hasViewed {
			continue
		}

		name := x.variants.texts[s.variant]
		sample := samples[name]
		sample.Units++
		if s.lastGoal > s.firstView {
			sample.Converted++
		}

		if samples[name] = sample; s.isCrossover {
			into.Crossovers++
		}
	}

	confidence := cmp.Or(x.req.Confidence, 0.95)
	isMismatch := x.checkRatio(ctx, samples)

	control, hasControl := samples[x.req.Control]
	if !hasControl && len(samples) > 0 {
		serve.Warnf(ctx, "no person belongs to the control, so no variant has a verdict")
	}
	if into.Crossovers > 0 {
		serve.Warnf(ctx, "%d people saw several variants, and count for their first one", into.Crossovers)
	}

	for _, name := range slices.Sorted(maps.Keys(samples)) {
		sample := samples[name]
		if weights := x.req.Weights; len(weights) > 0 && weights[name] == 0 {
			serve.Warnf(ctx, "the variant %.64q has no weight, so its size is not checked", name)
		}

		rate := abtest.Rate(sample, confidence)
		v := &pb.ActivityVariant{
			Name: name, People: uint32(sample.Units), Converted: uint32(sample.Converted), Rate: rate.Value, RateLow: rate.Low, RateHigh: rate.High,
		}

		if hasControl && name != x.req.Control {
			_, p, _ := abtest.ZTest(sample, control)
			if v.PValue, v.Verdict = &p, abtest.Verdict(sample, control, confidence); isMismatch {
				v.Verdict = abtest.Mismatch
			}
		}
		into.Variants = append(into.Variants, v)
	}

	return nil
}

// checkRatio reports whether there is a sample ratio mismatch with the query's weights. If the query has no weights, an uneven
// split may be intentional, so it only adds a warning and returns false.
func (x *experiment) checkRatio(ctx context.Context, samples map[string]abtest.Sample) (isMismatch bool) {
	intended := x.req.Weights
	names := slices.Sorted(maps.Keys(intended))
	if len(intended) == 0 {
		names = slices.Sorted(maps.Keys(samples))
	}

	var units, weights []float64
	for _, name := range names {
		units, weights = append(units, samples[name].Units), append(weights, cmp.Or(intended[name], 1))
	}

	p, valid := abtest.RatioTest(units, weights)
	isUneven := valid && p < abtest.MismatchBelow
	if isUneven && len(intended) == 0 {
		serve.Warnf(ctx, "sample ratio mismatch: the variants differ in size by more than chance explains; if that is intended, give their weights")
	}
	return isUneven && len(intended) > 0
}
