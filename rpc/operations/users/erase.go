package users

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/users"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// maxParallelContainers is how many containers of one type are erased concurrently.
const maxParallelContainers = 16

// erase implements EraseUser. A failure in one type or container does not stop the others.
func erase(ctx context.Context, scopes []scope, _ *pb.EraseUserRequest) (*pb.UserErasure, error) {
	failures := make([][]error, len(scopes))
	var erasures sync.WaitGroup
	for i, sc := range scopes {
		erasures.Go(func() { failures[i] = sc.erase(ctx) })
	}
	erasures.Wait()

	if len(slices.Concat(failures...)) > 0 {
		return nil, incompleteError(scopes, failures)
	}

	resp := &pb.UserErasure{}
	for _, sc := range scopes {
		resp.Types = append(resp.Types, &pb.UserTypeErasure{Type: string(sc.area), Erased: true, Restricted: sc.isRestricted()})
	}
	return resp, nil
}

// erase erases the user in all containers of the scope, and returns the errors of those that failed.
func (sc scope) erase(ctx context.Context) []error {
	containers, err := sc.containers(ctx)
	if err != nil {
		return []error{err}
	}

	errs, _ := calls.Map(ctx, maxParallelContainers, containers, func(ctx context.Context, container string) (failure, _ error) {
		return sc.eraseIn(ctx, container), nil // a failure must not cancel the other calls
	})
	return slices.DeleteFunc(errs, func(err error) bool { return err == nil })
}

func (sc scope) eraseIn(ctx context.Context, container string) error {
	err := sc.Erase(serve.WithStep(ctx, string(sc.area)+" "+container), serve.User{ID: sc.user, Container: container})
	if err == nil || container == "" {
		return err
	}

	// A container that is gone has no data. One that is still listed but not found is only partly deleted.
	if serve.KindOf(err) == serve.NotFound {
		containers, listErr := sc.Containers(ctx)
		if listErr != nil {
			return listErr
		}
		if !slices.Contains(containers, container) {
			return nil
		}
		return fmt.Errorf("%q is being deleted: if that has failed, delete it again", container)
	}
	return fmt.Errorf("in %q: %w", container, err)
}

// incompleteError returns the error of an erasure in which scopes[i] has failed with failures[i]. It has the result of every type.
// Its kind is never a retryable one, because those promise that the call had no effect.
func incompleteError(scopes []scope, failures [][]error) error {
	results := make([]string, len(scopes))
	for i, sc := range scopes {
		switch errs := failures[i]; len(errs) {
		case 0:
			results[i] = fmt.Sprintf("%s: erased", sc.area)
		case 1:
			results[i] = fmt.Sprintf("%s: not erased (%v)", sc.area, errs[0])
		default:
			results[i] = fmt.Sprintf("%s: not erased (%v, and %d more containers failed)", sc.area, errs[0], len(errs)-1)
		}
	}

	summary := strings.Join(results, "; ")
	isTransient := func(err error) bool { return serve.KindOf(err) != serve.Conflict }
	if slices.ContainsFunc(slices.Concat(failures...), isTransient) {
		return serve.Errorf(serve.OutcomeUnknown, "the erasure is incomplete, so repeat it: %s", summary)
	}
	return serve.Errorf(serve.Conflict, "the erasure is incomplete: %s", summary)
}
