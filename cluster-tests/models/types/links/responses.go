package links

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
)

func outcomeOf(step models.Execution) *pb.Outcome {
	out := new(pb.Outcome)
	_ = proto.Unmarshal(step.Result.Body, out) // cannot fail: the model encoded the body
	return out
}

// Decisive implements models.Stepper. A command decides the outcome if it is rejected, or if it does what the client
// asked for. A request that needs an unused code fails with a conflict if two of its commands find a pointer at that code.
func (*model) Decisive(op *history.Op, steps []models.Execution) (decisive []models.Execution) {
	var blocked []models.Execution
	for _, step := range steps {
		switch out := outcomeOf(step); {
		case step.Result.Code != fsm.OK, out.Link != nil && step.Call.Op == op.Input.(models.Request).Op:
			decisive = append(decisive, step)
		case out.Pointer != nil && (step.Call.Op == links.OpInsert || step.Call.Op == links.OpClaim):
			step.Result = fsm.Result{Code: fsm.Conflict}
			blocked = append(blocked, step)
		}
	}

	if len(decisive) == 0 && len(blocked) >= 2 {
		return blocked[len(blocked)-1:]
	}
	return decisive
}

// Compare implements models.Model. A response for a renamed link, which the node reads from another shard, has no log
// position and is checked by load.Judge instead.
func (*model) Compare(op *history.Op, done []models.Execution) error {
	got, _ := op.Output.(*pb.Link)
	if req, _ := requestOf(op).(*pb.CreateRequest); req.GetReuse() && got != nil && len(done) == 0 {
		return nil // in upgrade tests, nodes of the previous release send no command if they find a link to reuse
	}
	if len(done) != 1 {
		return fmt.Errorf("acknowledged, but the logs have %d commands that decide it, want 1", len(done))
	}

	out := outcomeOf(done[0])
	if out.Pointer != nil { // a lookup of a renamed link
		return nil
	}

	if rejection, _ := op.Output.(models.Rejection); rejection.Code != done[0].Result.Code {
		return fmt.Errorf("the response is %s, the model says %s", rejection.Code, done[0].Result.Code)
	}
	if got == nil {
		return nil
	}

	want := out.Link
	if strings.HasSuffix(got.ShortUrl, "/"+want.ShortCode) { // any node's host is acceptable
		want.ShortUrl = got.ShortUrl
	}

	want.HasPassword = want.Private.PasswordHash != ""
	want.Private = nil
	want.Active, want.RedirectStatus = cmp.Or(want.Active, new(true)), cmp.Or(want.RedirectStatus, 302)
	if !proto.Equal(got, want) {
		return fmt.Errorf("the response is {%v}, the model says {%v}", got, want)
	}
	return nil
}

// CheckResponse implements models.ResponseChecker. The model sees only commands, so this checks that the node has copied the
// whole request into them.
func (*model) CheckResponse(op *history.Op) error {
	got, ok := op.Output.(*pb.Link)
	if !ok {
		return nil
	}

	want := proto.CloneOf(got)
	assign(want, requestOf(op))

	switch req := requestOf(op).(type) {
	case *pb.CreateRequest:
		want.ShortCode = cmp.Or(req.Alias, got.ShortCode)
		if req.Alias == "" && len(got.ShortCode) != int(cmp.Or(req.CodeLength, 7)) {
			return errors.New("the drawn code has the wrong length")
		}
	case *pb.UpdateRequest:
		want.ShortCode = cmp.Or(req.GetAlias(), req.ShortCode)
	case *pb.TakeDownRequest:
		want.TakedownReason = req.Reason
	case *pb.Address:
		want.ShortCode = req.Code
	}

	if !proto.Equal(got, want) {
		return fmt.Errorf("the response is {%v}, the request asks for {%v}", got, want)
	}
	return nil
}

// requestOf returns the request of an operation, or nil if it belongs to another data type.
func requestOf(op *history.Op) proto.Message {
	if in, ok := op.Input.(models.Request); ok && in.Type == name {
		return in.Message
	}
	return nil
}
