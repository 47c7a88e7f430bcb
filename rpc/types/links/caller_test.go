package links

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

func TestPasswordFingerprintDependsOnIdempotencyKey(t *testing.T) {
	requests := func(password string) []proto.Message {
		create := &pb.CreateRequest{Password: password}
		return []proto.Message{create, &pb.UpdateRequest{Password: &password}, &pb.CreateBatchRequest{Links: []*pb.CreateRequest{create}}}
	}

	for i, req := range requests("x") {
		redacted := withoutPasswords(req, "a")
		if !proto.Equal(redacted, withoutPasswords(req, "a")) {
			t.Errorf("%T: a retry has another fingerprint", req)
		}
		if proto.Equal(redacted, withoutPasswords(req, "b")) {
			t.Errorf("%T: the fingerprint does not depend on the key", req)
		}
		if proto.Equal(redacted, withoutPasswords(requests("y")[i], "a")) {
			t.Errorf("%T: the fingerprint does not depend on the password", req)
		}
	}
}
