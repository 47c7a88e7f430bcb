package redis

import (
	"bytes"
	"context"
	"math"
	"slices"
	"strconv"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/kv"
)

const (
	defaultScanCount, maxScanCount = 10, 1000
	// maxPatternWork limits COUNT times the length of the pattern. Matching takes up to that many steps for each byte of a key.
	maxPatternWork = 32 * maxScanCount
	// maxScannedShards is how many shards one SCAN visits in search of its COUNT.
	maxScannedShards = 16
	// endOfScan is the position after the last slot.
	endOfScan = (math.MaxUint16 + 1) << state.HashBits
	// scannedKeyMemory is what SCAN reserves for each key that it may find, in bytes.
	scannedKeyMemory = 4 * pb.MaxKeyBytes
)

// otherTypes are the types that Redis has besides strings.
var otherTypes = []string{"list", "set", "zset", "hash", "stream"}

// scan is a parsed SCAN command. Its cursor is a position in the scan index; see package fsm/types/kv.
type scan struct {
	cursor  uint64
	count   int
	pattern []byte
	// wantsOtherType is true if TYPE asks for something other than strings.
	wantsOtherType bool
}

func planScan(c *conn, args [][]byte) (plan, error) {
	s, err := parseScan(args)
	if err != nil {
		return plan{}, err
	}

	if !c.principal.MaySome(serve.Read, kv.Area) {
		_ = c.server.Local.Admit(c.ctx, pb.KV_List_FullMethodName) // records the denial
		return plan{}, c.denial("run the 'scan' command", serve.Read)
	}

	// The scan runs as its reply is written, and so sees the earlier commands. The barrier keeps it from seeing later ones.
	return plan{isBarrier: true, reply: func(w *writer, _ results) {
		memory := s.count * scannedKeyMemory
		if err := c.memory.take(c.ctx, memory); err != nil {
			w.fail(errorText(err))
			return
		}
		defer c.memory.release(memory)

		keys, next, err := c.scan(s)
		if err != nil {
			w.fail(errorText(err))
			return
		}

		w.array(2)
		w.text(strconv.FormatUint(next, 10))
		w.array(len(keys))
		for _, key := range keys {
			w.text(key)
		}
	}}, nil
}

func parseScan(args [][]byte) (scan, error) {
	cursor, err := strconv.ParseUint(string(bytes.TrimPrefix(bytes.TrimLeft(args[1], spaces), []byte("+"))), 10, 64)
	if err != nil {
		return scan{}, replyError("ERR invalid cursor")
	}

	s := scan{cursor: cursor, count: defaultScanCount, pattern: []byte("*")}
	for options := args[2:]; len(options) > 0; options = options[2:] {
		switch option := lower(options[0]); {
		case option == "novalues":
			return s, replyError("ERR NOVALUES option can only be used in HSCAN")
		case len(options) == 1:
			return s, errSyntax
		case option == "count":
			count, ok := state.ParseInteger(options[1])
			if !ok {
				return s, errNotInteger
			}
			if count < 1 {
				return s, errSyntax
			}
			s.count = int(min(count, maxScanCount))
		case option == "match":
			if s.pattern = options[1]; len(s.pattern) > pb.MaxKeyBytes {
				return s, errorf("ERR pattern exceeds maximum allowed size (%d bytes)", pb.MaxKeyBytes)
			}
		case option == "type":
			s.wantsOtherType = slices.Contains(otherTypes, lower(options[1]))
			if !s.wantsOtherType && !is(options[1], "string") {
				return s, errorf("ERR unknown type name '%s'", quoted(options[1], maxQuotedBytes))
			}
		default:
			return s, errSyntax
		}
	}

	s.count = min(s.count, maxPatternWork/max(len(s.pattern), 1))
	return s, nil
}

// scan returns the matching keys among about s.count that follow the cursor, and the next cursor.
func (c *conn) scan(s scan) (keys []string, next uint64, _ error) {
	if s.wantsOtherType {
		return nil, 0, nil
	}
	if !serve.AllHaveLevel(c.server.Node, fsm.KeyValueLevel) {
		return nil, 0, fsm.ErrTooNew
	}

	if err := c.client.Begin(1); err != nil {
		return nil, 0, err
	}
	defer c.client.End()

	ctx, cancel := context.WithTimeout(c.ctx, serve.RequestTimeout)
	defer cancel()

	var found []string
	next = s.cursor
	for shards := 0; shards < maxScannedShards && next < endOfScan && len(found) < s.count; shards++ {
		page, err := c.scanShard(ctx, next, s.count-len(found))
		if err != nil {
			return nil, 0, err
		}
		found = append(found, page.Keys...)
		next = page.Next
	}

	for _, text := range found {
		_, key, _ := pb.ParseKey(text) // stored keys are valid
		if c.principal.May(serve.Read, kv.Area, text) && matchGlob(string(s.pattern), key) {
			keys = append(keys, key)
		}
	}

	if len(keys) > 0 { // the audit log records it as a list, which the client's grant for any of the keys allows
		_ = c.server.Local.Observe(c.ctx, pb.KV_List_FullMethodName, pb.FormatKey(c.database, keys[0]), &pb.ListRequest{}, func() error { return nil })
	}

	if next >= endOfScan {
		next = 0
	}
	return keys, next, nil
}

// scanShard reads keys from the shard that has the position from. At the end of the shard, Next is the first position of the next one.
func (c *conn) scanShard(ctx context.Context, from uint64, count int) (*pb.ScanResponse, error) {
	req, err := (&pb.ScanRequest{Database: uint32(c.database), From: from, Count: uint32(count)}).MarshalVT()
	if err != nil {
		return nil, err
	}

	query := fsm.Call{Type: pb.TypeID, Op: state.OpScan, Body: req}
	body, covered, err := serve.QueryShardAt(ctx, c.server.Node, uint16(from>>state.HashBits), query)
	if err != nil {
		return nil, err
	}

	page := &pb.ScanResponse{}
	if err := page.UnmarshalVT(body); err != nil {
		return nil, err
	}

	if page.Next == 0 {
		page.Next = (uint64(covered.Last) + 1) << state.HashBits
	}
	return page, nil
}

// matchGlob reports whether a key matches a pattern with *, ?, [classes] and backslash escapes. It backtracks only to the last star,
// which is enough because everything else matches exactly one byte. Its time is thus at most the product of the two lengths.
func matchGlob(pattern, key string) bool {
	var afterStar, unmatched string // the pattern after the last star, and the key after what that star covers
	hasStar := false

	for pattern != "" || key != "" {
		if pattern != "" && pattern[0] == '*' {
			pattern = pattern[1:]
			afterStar = pattern
			unmatched = key
			hasStar = true
			continue
		}

		if pattern != "" && key != "" {
			if rest, ok := matchByte(pattern, key[0]); ok {
				pattern = rest
				key = key[1:]
				continue
			}
		}

		if !hasStar || unmatched == "" {
			return false
		}
		unmatched = unmatched[1:]
		pattern = afterStar
		key = unmatched
	}

	return true
}

// matchByte matches c against the first element of a pattern, which is not a star, and returns the rest of the pattern.
func matchByte(pattern string, c byte) (rest string, ok bool) {
	switch {
	case pattern[0] == '?':
		return pattern[1:], true
	case pattern[0] == '[':
		return matchClass(pattern[1:], c)
	case pattern[0] == '\\' && len(pattern) > 1:
		return pattern[2:], pattern[1] == c
	}
	return pattern[1:], pattern[0] == c
}

// matchClass is matchByte for a class, without its opening bracket. A class that is not closed ends with the pattern.
func matchClass(class string, c byte) (rest string, ok bool) {
	isNegated := class != "" && class[0] == '^'
	if isNegated {
		class = class[1:]
	}

	found := false
	for class != "" && class[0] != ']' {
		switch {
		case class[0] == '\\' && len(class) > 1:
			found = found || class[1] == c
			class = class[2:]
		case len(class) > 2 && class[1] == '-':
			found = found || (min(class[0], class[2]) <= c && c <= max(class[0], class[2]))
			class = class[3:]
		default:
			found = found || class[0] == c
			class = class[1:]
		}
	}

	return class[min(len(class), 1):], found != isNegated
}
