package serve

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Stream serves a streaming method while the caller's credential is valid.
func (t *Table) Stream(method string, st grpc.ServerStream) error {
	o := t.methods[method]
	if o == nil || o.stream == nil {
		return StatusOf(noMethod(method))
	}

	if err := t.Admit(st.Context(), method); err != nil {
		return err
	}

	ctx, cancel := WhileValid(st.Context())
	defer cancel()

	_, err := o.around(ctx, nil, func(ctx context.Context) (proto.Message, error) {
		if err := o.checkLevel(); err != nil {
			return nil, err
		}
		return nil, o.stream(guardedStream{StreamWith(ctx, st), o, access.From(ctx)})
	})

	if errors.Is(context.Cause(ctx), errCredentialEnded) {
		err = errCredentialEnded
	}
	return StatusOf(o.report(ctx, nil, err))
}

// guardedStream checks each message that it receives.
type guardedStream struct {
	grpc.ServerStream
	op     *operation
	caller *access.Principal
}

func (s guardedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if s.caller.Valid != nil && !s.caller.Valid() {
		return StatusOf(errCredentialEnded)
	}
	return StatusOf(s.op.authorize(s.caller, m))
}

// StreamWith returns st with another context.
func StreamWith(ctx context.Context, st grpc.ServerStream) grpc.ServerStream {
	return contextStream{st, ctx}
}

type contextStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s contextStream) Context() context.Context { return s.ctx }
