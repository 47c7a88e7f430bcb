package links

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// callerOf is serve.CallerOf for requests that may have passwords. Shards store a fast hash of a request with an
// idempotency key, against which passwords could be guessed without the cost of bcrypt. So they are first mixed with the
// key, which is not stored.
func (s *service) callerOf(ctx context.Context, q proto.Message) (serve.Caller, error) {
	key := serve.IdempotencyKey(ctx)
	if key == "" {
		return serve.CallerOf(ctx, s.node, q)
	}

	hide := func(password *string) {
		if password != nil && *password != "" {
			mac := hmac.New(sha256.New, []byte(key))
			mac.Write([]byte(*password))
			*password = hex.EncodeToString(mac.Sum(nil))
		}
	}

	q = proto.Clone(q)
	switch q := q.(type) {
	case *pb.CreateRequest:
		hide(&q.Password)
	case *pb.UpdateRequest:
		hide(q.Password)
	case *pb.CreateBatchRequest:
		for _, one := range q.Links {
			hide(&one.Password)
		}
	}

	return serve.CallerOf(ctx, s.node, q)
}
