package calls

import (
	"context"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// CatalogChange is a step of a request (see serve.StepCaller) that reads the catalog and then executes one command in it. A retry must
// skip the read if the command has been executed, because it could reject the request for its own effect, as in "not found" after a deletion.
type CatalogChange struct {
	// Executed is true if an earlier attempt has executed the command. Commit then ignores its argument.
	Executed bool

	node    serve.Node
	caller  serve.Caller
	outcome fsm.FrameOutcome
}

// BeginChange starts the next step with the given name, and looks for the result of an earlier attempt.
func BeginChange(ctx context.Context, n serve.Node, name string) (*CatalogChange, error) {
	c := &CatalogChange{node: n, caller: serve.StepCaller(ctx, n, name)}
	if !c.caller.IsRetry {
		return c, nil
	}

	err := c.propose(ctx, fsm.Noop(), true)
	c.Executed = c.outcome.Code != fsm.Expired
	return c, err
}

// Commit executes the command, waits until all live nodes have applied it, and returns its result.
func (c *CatalogChange) Commit(ctx context.Context, call fsm.Call) ([]byte, error) {
	if !c.Executed {
		if err := c.propose(ctx, call, false); err != nil {
			return nil, err
		}
	}

	body, err := serve.SingleResult(c.outcome)
	if err == nil {
		c.node.AwaitCatalogPropagation(ctx, c.outcome.Index)
	}
	return body, err
}

func (c *CatalogChange) propose(ctx context.Context, call fsm.Call, replayOnly bool) (err error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	c.outcome, err = c.caller.Propose(ctx, serve.CatalogGroup, serve.CallID{Number: 1, ReplayOnly: replayOnly}, call)
	return err
}
