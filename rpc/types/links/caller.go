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

// callerOf is serve.CallerOf for requests that may contain passwords. An idempotency record includes a fast hash of its
// request, which would let an attacker guess passwords without paying for bcrypt. Each password is therefore replaced by its HMAC. The
// HMAC key is the idempotency key, which is never stored.
func (s *service) callerOf(ctx context.Context, req proto.Message) (serve.Caller, error) {
	key := serve.IdempotencyKey(ctx)
	if key == "" {
		return serve.CallerOf(ctx, s.node, req)
	}

	replaceWithHMAC := func(password *string) {
		if password != nil && *password != "" {
			mac := hmac.New(sha256.New, []byte(key))
			mac.Write([]byte(*password))
			*password = hex.EncodeToString(mac.Sum(nil))
		}
	}

	req = proto.Clone(req)
	switch req := req.(type) {
	case *pb.CreateRequest:
		replaceWithHMAC(&req.Password)
	case *pb.UpdateRequest:
		replaceWithHMAC(req.Password)
	case *pb.CreateBatchRequest:
		for _, item := range req.Links {
			replaceWithHMAC(&item.Password)
		}
	}

	return serve.CallerOf(ctx, s.node, req)
}
