package sessions

import (
	"encoding/binary"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// A session recognizes every token that it has issued without storing them all. The first half of a token's secret is its root,
// and a refresh or rotation copies the root of the presented token to the new ones. A session therefore has to remember only the
// tokens that it had before its first exchange, and the roots of those that were exchanged. docs/design/sessions.md has the
// reasoning.

// ProofLevel is the feature level from which sessions keep proofs, a rotation issues a refresh token only in exchange for one, and
// a revocation also applies to sessions that have timed out.
const ProofLevel = fsm.MessagesLevel

// maxProofs is the maximum length of row.proofs. Only a token from before the first exchange can add an entry, and the limits of
// the two rings keep the number of such entries below the maximum.
const maxProofs = 512

// usesProofs reports whether a command with this root follows the rules of ProofLevel. A node sends the root once it knows that the
// cluster has that level.
func usesProofs(tx *fsm.Tx, root *Hash) bool { return *root != Hash{} && tx.Level() >= ProofLevel }

// addProof records the root of a token that is about to be exchanged. Call it before the exchange changes the session's tokens.
func (r *row) addProof(root *Hash) {
	// The tokens from before the first exchange have unrelated roots, so each needs a proof of its own.
	if len(r.proofs) == 0 {
		r.proofs = slices.Clone(r.replaced)
		for i := range r.access.current {
			r.proofs = append(r.proofs, hashPrefixOf(&r.access.current[i].Hash))
		}
		if r.refreshUntil != 0 {
			r.proofs = append(r.proofs, hashPrefixOf(&r.family))
		}
	}

	if !containsPrefix(r.proofs, root) && len(r.proofs) < maxProofs {
		r.proofs = append(r.proofs, hashPrefixOf(root))
	}
}

// hasReplaced reports whether the session issued a token that is no longer current. token is the hash of an access token or of a
// family secret, and root is the hash of that token's root.
func (r *row) hasReplaced(token, root *Hash) bool {
	return containsPrefix(r.replaced, token) || containsPrefix(r.proofs, token) || containsPrefix(r.proofs, root)
}

// hasIssued reports whether the ended session issued a token. The arguments are those of row.hasReplaced.
func (e *ended) hasIssued(token, root *Hash) bool {
	return e.isRecent(token) || containsPrefix(e.proofs, token) || containsPrefix(e.proofs, root)
}

// rejectEnded returns the result of a refresh or rotation of a session that is no longer stored. Only a holder of one of its tokens
// learns that the session has ended.
func rejectEnded(tx *fsm.Tx, k Key, token, root *Hash) (*RefreshResult, error) {
	e, err := viewEnded(tx, k)
	if err != nil {
		return nil, err
	}

	if e == nil || !usesProofs(tx, root) || !e.hasIssued(token, root) {
		return &RefreshResult{Verdict: UnknownToken}, nil
	}
	return &RefreshResult{Verdict: Ended, Reason: e.reason}, nil
}

func appendProofs(dst []byte, proofs []hashPrefix) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(proofs)))
	for i := range proofs {
		dst = append(dst, proofs[i][:]...)
	}
	return dst
}

// decodeProofs decodes a list that must not be empty.
func decodeProofs(d *wire.Decoder) []hashPrefix {
	proofs := make([]hashPrefix, d.CountUpTo(maxProofs, len(hashPrefix{})))
	if len(proofs) == 0 {
		d.Fail()
	}

	for i := range proofs {
		copy(proofs[i][:], d.Bytes(len(hashPrefix{})))
	}
	return proofs
}

// decodeRoot decodes the hash of a root. A request without a root omits it, so it must not be zero.
func decodeRoot(d *wire.Decoder) Hash {
	root := decodeHash(d)
	if root == (Hash{}) {
		d.Fail()
	}
	return root
}
