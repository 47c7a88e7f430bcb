package cli

import (
	"cmp"
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// defaultPageSize is the number of rows that a list command prints if --page-size is not set.
const defaultPageSize = 100

// fillPage fetches further pages of a list until the response has the requested number of rows. A node scans only a few thousand
// rows per page, so a filtered page can be short or empty.
func fillPage(ctx context.Context, conn grpc.ClientConnInterface, method string, request, response protoreflect.Message) error {
	in := request.Descriptor().Fields()
	out := response.Descriptor().Fields()
	size := in.ByName("page_size")
	token := in.ByName("page_token")
	next := out.ByName("next_page_token")
	if size == nil || token == nil || next == nil || !out.Get(0).IsList() {
		return nil
	}

	rows := func() uint32 { return uint32(response.Get(out.Get(0)).List().Len()) }
	want := cmp.Or(uint32(request.Get(size).Uint()), defaultPageSize)
	request = proto.Clone(request.Interface()).ProtoReflect()
	for response.Has(next) && rows() < want {
		request.Set(token, response.Get(next))
		request.Set(size, protoreflect.ValueOfUint32(want-rows()))

		page := response.New()
		if err := conn.Invoke(ctx, method, request.Interface(), page.Interface()); err != nil {
			if ctx.Err() != nil { // the user can continue with the page token in the output
				return nil //nolint:nilerr // the rows so far are a valid result
			}
			return err
		}

		response.Clear(next)
		proto.Merge(response.Interface(), page.Interface())
	}

	return nil
}

// AddNextPageHint appends a row that shows the --page-token for the next page, unless token is empty.
func (t *Table) AddNextPageHint(token string) {
	if token != "" {
		t.Add("more: --page-token " + token)
	}
}
