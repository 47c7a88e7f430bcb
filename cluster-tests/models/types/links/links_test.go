package links

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/modelstest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
)

func oneOf[T any](t *rapid.T, values ...T) T { return rapid.SampledFrom(values).Draw(t, "choice") }

func TestModelMatchesStateMachine(t *testing.T) {
	modelstest.Messages(t, links.Type(), Type(), func(t *rapid.T) (uint8, proto.Message) {
		code := func() string { return oneOf(t, "a", "b", "c") }
		domain := oneOf(t, "", "", "", "go.example")
		epoch := oneOf[uint32](t, 0, 0, 1, 2)
		hash := oneOf(t, "", "", "", "hash")
		ref := &pb.Ref{Domain: domain, FirstCode: code(), Id: oneOf[uint64](t, 1, 1, 2, 3)}
		a := &pb.Address{Domain: domain, Code: code(), Ref: oneOf(t, nil, ref)}

		expiry := timestamp(1_700_000_000_000 + oneOf[fsm.Time](t, 0, 3600_000))
		settings := oneOf(t, []*pb.UpdateRequest{
			{}, {ExpiresAt: expiry}, {MaxClicks: new(uint32(1))}, {LongUrl: new(target(2))}, {UserId: new("ann")},
			{Tags: []string{"x", code()}, Title: new("title")}, {Active: new(false)}, {Active: new(true)}, {Permanent: true},
			{RedirectStatus: new(oneOf[uint32](t, 301, 302))}, {ForwardQuery: new(true)}, {Utm: &pb.UTM{Source: hash}},
			{Rules: []*pb.Rule{{Device: "ios", LongUrl: target(3)}}},
			{Clear: []string{"expires_at", "max_clicks", "password", "rules", "tags", "title", "user_id", "utm"}},
		}...)

		switch op := oneOf[uint8](t, links.OpInsert, links.OpEdit, links.OpFence, links.OpAdmit, links.OpLookup, links.OpClaim,
			links.OpRelease, links.OpRemove, links.OpLocate, links.OpBackfill); op {
		case links.OpBackfill:
			return op, &pb.Backfill{Term: []byte(oneOf(t, "", "a"))}
		case links.OpInsert:
			l := &pb.Link{ShortCode: oneOf(t, a.Code, ""), Domain: domain, LongUrl: target(1), Private: &pb.Private{PasswordHash: hash}}
			assign(l, settings)
			return op, &pb.Insert{Link: l, Drawn: []string{code(), code()}, Reuse: oneOf(t, true, false)}
		case links.OpEdit:
			settings.Alias = oneOf(t, nil, new(code()))
			return op, oneOf(t, &pb.Edit{Address: a, Update: settings, Epoch: epoch, PasswordHash: oneOf(t, nil, &hash)},
				&pb.Edit{Address: a, TakedownReason: new(oneOf(t, "abuse", ""))})
		case links.OpAdmit:
			return op, &pb.Admit{Address: a, PasswordHash: hash}
		case links.OpClaim, links.OpFence, links.OpRelease:
			return op, &pb.Claim{Code: a.Code, Pointer: &pb.Pointer{Ref: ref, Epoch: epoch}}
		default:
			return op, a
		}
	})
}

func TestModelAndStateMachineSweepExpiredLinks(t *testing.T) {
	p := modelstest.New(t, links.Type(), Type())
	body, _ := proto.Marshal(&pb.Insert{Link: &pb.Link{ShortCode: "a", ExpiresAt: timestamp(p.Now)}})
	p.Do(links.OpInsert, body)
	p.Now += retentionMillis

	p.Do(links.OpInsert, body) // reuses the code before the expired link is swept
	if left := p.Drain(); left != 3 {
		t.Errorf("got %d rows, want 3: the head row and two change rows", left)
	}
}

func TestCheckFinalStateDetectsViolations(t *testing.T) {
	link := func(code, title string) *pb.Link { return &pb.Link{ShortCode: code, Title: title} }
	ops := []history.Op{{Input: models.Request{Type: name, Message: newLink("one")}, Output: link("xy", "one")}}
	a := link("xy", "one")

	b := link("alias", "two")
	c := link("moved", moving.code(0))
	for want, listed := range map[string][]*pb.Link{
		"has the codes":        {a, b, c, link("z", "two")},
		"belongs to the links": {link("xy", "three"), a, b, c},
		"was drawn for":        {link("xy", "three"), b, c},
		"leads to":             {a, link("alias", "three"), c},
		"is lost":              {a, b},
	} {
		for i := 1; i < movingLinks; i++ {
			listed = append(listed, link(moving.code(i), moving.code(i)))
		}
		got := checkFinalState(ops, listed, map[string]string{"alias": "two", "free": ""}).Violations
		if len(got) != 1 || !strings.Contains(got[0].Detail, want) {
			t.Errorf("got %v, want one violation with %q", got, want)
		}
	}
}

func TestJudgeDetectsStaleResponse(t *testing.T) {
	ops := []history.Op{
		{Call: 1, Return: 3, Output: &pb.Link{UpdatedAt: timestamp(2)}},
		{Call: 2, Return: 4, Output: &pb.Link{UpdatedAt: timestamp(1)}},
		{Call: 5, Return: 6, Output: &pb.Link{UpdatedAt: timestamp(1)}},
	}
	if got := new(load).Judge(ops, nil).Violations; len(got) != 1 || got[0].Op != &ops[2] {
		t.Errorf("got %v, want only the last operation", got)
	}
}
