package links

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// withoutPasswords returns the form of a request that its idempotency record fingerprints; see serve.Op.WithRedactedFingerprint. Each
// password is replaced by its HMAC. The HMAC key is the idempotency key, which is never stored.
func withoutPasswords(req proto.Message, key string) proto.Message {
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

	return req
}
