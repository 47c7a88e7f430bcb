package notifications

import (
	"cmp"
	"testing"

	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestProviderSecretCannotBeGuessedFromFingerprintWithoutKey(t *testing.T) {
	withNode(t, func(n *node) {
		put := func(key, secret string) (fingerprint uint64, _ error) {
			ctx := servetest.Intercept(n.t.Context(), func(f *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
				fingerprint = cmp.Or(fingerprint, f.Fingerprint)
				return propose()
			})

			ctx = metadata.NewIncomingContext(ctx, metadata.Pairs("idempotency-key", key))
			req := &pb.Provider{Name: "sms", Kind: "twilio", From: "+15005550006", Secret: secret}
			_, err := n.Conn.Call(ctx, pb.Notifications_PutProvider_FullMethodName, req)
			return fingerprint, err
		}

		first, firstErr := put("a", "AC1:weak")
		second, secondErr := put("b", "AC1:weak")
		n.want("the errors", cmp.Or(firstErr, secondErr), nil)
		n.want("the fingerprint depends on the key", first != second, true)

		_, err := put("a", "AC1:other")
		n.want("a key that is reused with another secret", serve.KindOf(err), serve.Conflict)
	})
}
