package links

import (
	"crypto/rand"
	mathrand "math/rand/v2"
	"strings"
	"unicode"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
)

// codeAlphabet is the alphabet of random codes. It omits characters that look alike.
const codeAlphabet = "23456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"

// maxDraws is the maximum number of random codes that draw generates while looking for ones that hash to a given shard. The bound is
// needed because, with very short codes, a small shard may own no code at all.
const maxDraws = 1 << 16

// drawFor generates up to n random codes that hash to the given slots, and stores them in cmd. It also pins cmd to that whole slot
// range, so that the shard rejects cmd after a split. Without the pin, the command would be routed to whichever resulting shard owns
// its codes, while a retry with different codes could reach the other shard and create a second link.
func (s *service) drawFor(cmd *pb.Insert, slots fsm.SlotRange, length uint32, n int) {
	cmd.Drawn = s.draw(slots, length, n)
	cmd.Slots = &pb.SlotRange{First: uint32(slots.First), Last: uint32(slots.Last)}
}

// draw returns up to n unpredictable codes that hash to the given slots. It uses rejection sampling.
func (s *service) draw(slots fsm.SlotRange, length uint32, n int) []string {
	var seed [32]byte
	_, _ = rand.Read(seed[:]) // never fails: crypto/rand stops the process instead
	random := mathrand.New(mathrand.NewChaCha8(seed))

	var codes []string
	b := make([]byte, length)
	for range maxDraws {
		for i := range b {
			b[i] = codeAlphabet[random.IntN(len(codeAlphabet))]
		}

		if slots.Has(routing.Slot(string(b))) && !s.reserved(string(b)) {
			codes = append(codes, string(b))
			if len(codes) == n {
				break
			}
		}
	}

	return codes
}

// checkAlias returns an error if a domain does not allow an alias.
func (s *service) checkAlias(alias string, d *pb.Domain) error {
	for _, r := range alias {
		if r > unicode.MaxASCII || (!unicode.IsLetter(r) && !unicode.IsDigit(r) && r != '_' && r != '-') {
			return serve.Invalidf("alias %.64q has the character %q: use letters, digits, _ and -", alias, r)
		}
	}

	if n := uint32(len(alias)); n < d.MinAliasLength || n > d.MaxAliasLength {
		return serve.Invalidf("alias %.64q: use %d to %d characters", alias, d.MinAliasLength, d.MaxAliasLength)
	}
	return s.checkReachable(alias)
}

// checkReachable returns an error if an alias cannot serve as the path of a short URL.
func (s *service) checkReachable(alias string) error {
	if err := serve.CheckLongText("alias", alias, domains.MaxAlias); err != nil {
		return err
	}

	for _, r := range alias {
		if unicode.IsControl(r) || strings.ContainsRune(`?#%\`, r) {
			return serve.Invalidf("alias %.64q has the character %q, which a path cannot have", alias, r)
		}
	}

	if strings.HasSuffix(alias, "+") {
		return serve.Invalidf("alias %.64q ends with +, which asks for a preview", alias)
	}

	for i, segment := range strings.Split(alias, "/") {
		if segment == "" || segment == "." || segment == ".." {
			return serve.Invalidf("alias %.64q has the path segment %q, which browsers or proxies remove", alias, segment)
		}
		if i == 0 && s.reserved(segment) {
			return serve.Invalidf("alias %.64q is reserved, because /%s is a path of the server: choose another one", alias, segment)
		}
	}
	return nil
}
