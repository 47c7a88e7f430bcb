package links

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// Judge implements models.Judge. Once a response has shown a version of a link, every call that begins later must show that
// version or a newer one.
func (*load) Judge(ops []history.Op, _ models.ShardTimes) (j models.CheckResult) {
	earlier := make(map[string][]*history.Op) // by title
	for i := range ops {
		op := &ops[i]
		l, ok := op.Output.(*pb.Link)
		if !ok {
			continue
		}

		if slices.ContainsFunc(earlier[l.Title], func(before *history.Op) bool {
			return before.Return < op.Call && millis(before.Output.(*pb.Link).UpdatedAt) > millis(l.UpdatedAt)
		}) {
			j.Violations = append(j.Violations, models.Violation{Kind: models.KindLink, Op: op, Detail: "an earlier response had a newer version of the link"})
		}
		earlier[l.Title] = append(earlier[l.Title], op)
	}

	return j
}

// Finish implements models.Finisher.
func (*load) Finish(ctx context.Context, proc *models.Process) models.CheckResult {
	listed, resolved, err := readAll(ctx, proc.Client)
	if err != nil {
		return models.CheckResult{Violations: []models.Violation{models.Violationf(models.KindLink, "%v", err)}}
	}
	return checkFinalState(proc.History.Ops(), listed, resolved)
}

// readAll returns the links that a search lists and, for each alias, the title of the link that it resolves to. The title is
// empty if the alias is unused.
func readAll(ctx context.Context, cl *client.Client) (listed []*pb.Link, resolved map[string]string, err error) {
	for req := (&pb.SearchRequest{PageSize: 1000}); ; {
		page, err := pb.NewLinksClient(cl.Conn()).Search(ctx, req)
		if err != nil {
			return nil, nil, fmt.Errorf("list the links: %w", err)
		}
		if listed, req.PageToken = append(listed, page.Links...), page.NextPageToken; req.PageToken == "" {
			break
		}
	}

	resolved = make(map[string]string)
	for i := range poolSize {
		for _, code := range []string{shared.code(i), moving.code(i)} {
			l, err := cl.Links().Get(ctx, code, nil)
			switch {
			case errors.Is(err, client.ErrNotFound):
				resolved[code] = ""
			case err != nil:
				return nil, nil, fmt.Errorf("resolve %s: %w", code, err)
			default:
				resolved[code] = l.Title
			}
		}
	}

	return listed, resolved, nil
}

// checkFinalState checks that each link has exactly one code and each code at most one link, and that no link is lost.
func checkFinalState(ops []history.Op, listed []*pb.Link, resolved map[string]string) (j models.CheckResult) {
	violate := func(format string, args ...any) {
		j.Violations = append(j.Violations, models.Violationf(models.KindLink, format, args...))
	}

	codeByTitle, titleByCode := make(map[string]string), make(map[string]string)
	for _, l := range listed {
		if other, ok := codeByTitle[l.Title]; ok {
			violate("link %q has the codes %s and %s", l.Title, other, l.ShortCode)
		}
		if other, ok := titleByCode[l.ShortCode]; ok {
			violate("code %s belongs to the links %q and %q", l.ShortCode, other, l.Title)
		}
		codeByTitle[l.Title], titleByCode[l.ShortCode] = l.ShortCode, l.Title
	}

	for code, title := range resolved {
		if title != titleByCode[code] {
			violate("code %s leads to link %q, but the list has %q for it", code, title, titleByCode[code])
		}
	}

	for i := range movingLinks {
		if title := moving.code(i); codeByTitle[title] == "" {
			violate("link %q was only renamed, but is lost", title)
		}
	}

	drawn := 0
	renames := 0
	for i := range ops {
		l, ok := ops[i].Output.(*pb.Link)
		if !ok {
			continue
		}

		switch req := requestOf(&ops[i]).(type) {
		case *pb.CreateRequest:
			if req.Alias != "" {
				continue
			}
			if drawn++; titleByCode[l.ShortCode] != req.Title {
				violate("code %s was drawn for link %q, but belongs to %q", l.ShortCode, req.Title, titleByCode[l.ShortCode])
			}
		case *pb.UpdateRequest:
			if req.ShortCode != l.ShortCode {
				renames++
			}
		}
	}

	j.Examined = map[string]int{"random codes that must be unique": drawn, "renames of links that must have one code": renames}
	return j
}
