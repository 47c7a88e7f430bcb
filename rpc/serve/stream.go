package serve

import (
	"cmp"
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Stream serves a streaming method. The stream's context is canceled if the client's credential becomes invalid.
func (t *Table) Stream(method string, st grpc.ServerStream) error {
	o := t.methods[method]
	if o == nil || o.stream == nil {
		return StatusOf(noMethod(method))
	}

	if err := t.Admit(st.Context(), method); err != nil {
		return err
	}

	ctx, cancel := CancelOnRevocation(st.Context())
	defer cancel()

	_, err := o.around(ctx, nil, func(ctx context.Context) (proto.Message, error) {
		if err := cmp.Or(o.checkLevel(), o.checkKeyHeaders(ctx)); err != nil {
			return nil, err
		}
		return nil, o.stream(guardedStream{StreamWithContext(ctx, st), o, access.From(ctx)})
	})

	if errors.Is(context.Cause(ctx), errCredentialInvalid) {
		err = errCredentialInvalid
	}
	return StatusOf(o.reportDenial(ctx, nil, err))
}

// guardedStream rechecks the credential and authorizes the request for every message that it receives.
type guardedStream struct {
	grpc.ServerStream
	op        *operation
	principal *access.Principal
}

func (s guardedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if s.principal.Valid != nil && !s.principal.Valid() {
		return StatusOf(errCredentialInvalid)
	}
	return StatusOf(s.op.authorize(s.principal, m))
}

// StreamWithContext returns st with its context replaced by ctx.
func StreamWithContext(ctx context.Context, st grpc.ServerStream) grpc.ServerStream {
	return contextStream{st, ctx}
}

type contextStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s contextStream) Context() context.Context { return s.ctx }
