package redis

import (
	"math"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	state "github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file has the commands for values and their expiry. They check their arguments in the same order as Redis, so that a command with
// several mistakes gets the same error.

// action returns an action for a key of the connection's database.
func (c *conn) action(kind pb.Action_Kind, key []byte) *pb.Action {
	return &pb.Action{Kind: kind, Key: pb.FormatKey(c.database, string(key))}
}

func single(a *pb.Action, reply replyFunc) (plan, error) {
	return plan{actions: []*pb.Action{a}, reply: reply}, nil
}

// forEachKey plans a command whose arguments are all keys.
func forEachKey(kind pb.Action_Kind, reply replyFunc) planFunc {
	return func(c *conn, args [][]byte) (plan, error) {
		p := plan{reply: reply}
		for _, key := range args[1:] {
			p.actions = append(p.actions, c.action(kind, key))
		}
		return p, nil
	}
}

func planGet(c *conn, args [][]byte) (plan, error) {
	a := c.action(pb.Action_READ, args[1])
	a.ReturnsValue = true
	return single(a, replyValues)
}

func planMGet(c *conn, args [][]byte) (plan, error) {
	p, err := forEachKey(pb.Action_READ, func(w *writer, r results) {
		w.array(len(r.outcomes))
		replyValues(w, r)
	})(c, args)

	for _, a := range p.actions {
		a.ReturnsValue = true
	}
	return p, err
}

func planGetDel(c *conn, args [][]byte) (plan, error) {
	a := c.action(pb.Action_DELETE, args[1])
	a.ReturnsValue = true
	return single(a, replyValues)
}

func planGetEx(c *conn, args [][]byte) (plan, error) {
	a := c.action(pb.Action_EXPIRE, args[1])
	a.ReturnsValue = true
	if len(args) == 2 {
		a.Kind = pb.Action_READ
	}

	if err := c.parseOptions(a, "getex", args[2:]); err != nil {
		return plan{}, err
	}
	return single(a, replyValues)
}

func planSet(c *conn, args [][]byte) (plan, error) {
	a := c.action(pb.Action_SET, args[1])
	a.Value = args[2]
	if err := c.parseOptions(a, "set", args[3:]); err != nil {
		return plan{}, err
	}

	if a.ReturnsValue {
		return single(a, replyValues)
	}
	return single(a, replySet)
}

// parseOptions parses the options of SET or GETEX into an action. Most options may be repeated, and then the last one counts.
func (c *conn) parseOptions(a *pb.Action, command string, options [][]byte) error {
	isSet := a.Kind == pb.Action_SET
	var condition, expiry string // the options that have been seen
	var amount []byte

	for ; len(options) > 0; options = options[1:] {
		option := lower(options[0])
		_, isTime := timeOptions[option]
		hasValue := len(options) > 1
		mayBeCondition := isSet && (condition == "" || condition == option)
		mayBeExpiry := expiry == "" || expiry == option

		switch {
		case option == "get" && isSet:
			a.ReturnsValue = true
		case (option == "nx" || option == "xx") && mayBeCondition:
			condition = option
		case option == "ifeq" && isSet && condition == "" && hasValue:
			condition = option
			options = options[1:]
			a.IfValue = options[0]
		case option == "keepttl" && isSet && mayBeExpiry:
			expiry = option
			a.Expiry = pb.Action_KEEP
		case option == "persist" && !isSet && mayBeExpiry:
			expiry = option
		case isTime && mayBeExpiry && hasValue:
			expiry = option
			options = options[1:]
			amount = options[0]
		default:
			return errSyntax
		}
	}

	a.IfAbsent = condition == "nx"
	a.IfPresent = condition == "xx"
	if amount == nil {
		return nil
	}
	return c.parseExpiry(a, command, amount, timeOptions[expiry])
}

// timeUnit is the meaning of a number that gives an expiry.
type timeUnit struct {
	expiry pb.Action_Expiry
	millis int64
}

var (
	inSeconds = timeUnit{pb.Action_AFTER, 1000}
	inMillis  = timeUnit{pb.Action_AFTER, 1}
	atSeconds = timeUnit{pb.Action_AT, 1000}
	atMillis  = timeUnit{pb.Action_AT, 1}

	timeOptions = map[string]timeUnit{"ex": inSeconds, "px": inMillis, "exat": atSeconds, "pxat": atMillis}
)

// parseExpiry sets the expiry of an action. Only EXPIRE and its relatives accept a number that is not positive.
func (c *conn) parseExpiry(a *pb.Action, command string, arg []byte, unit timeUnit) error {
	n, ok := state.ParseInteger(arg)
	if !ok {
		return errNotInteger
	}

	lowest := int64(1)
	if a.Kind == pb.Action_EXPIRE && !a.ReturnsValue {
		lowest = math.MinInt64 / unit.millis
	}

	highest := int64(math.MaxInt64)
	if unit.expiry == pb.Action_AFTER {
		highest -= serve.Now(c.server.Node).UnixMilli()
	}

	if n < lowest || n > highest/unit.millis {
		return errorf("ERR invalid expire time in '%s' command", command)
	}

	a.Expiry = unit.expiry
	a.ExpiryMs = n * unit.millis
	return nil
}

func planSetEx(unit timeUnit) planFunc {
	return func(c *conn, args [][]byte) (plan, error) {
		a := c.action(pb.Action_SET, args[1])
		a.Value = args[3]
		if err := c.parseExpiry(a, lower(args[0]), args[2], unit); err != nil {
			return plan{}, err
		}
		return single(a, replyOK)
	}
}

func planSetNX(c *conn, args [][]byte) (plan, error) {
	a := c.action(pb.Action_SET, args[1])
	a.Value = args[2]
	a.IfAbsent = true
	return single(a, replyApplied)
}

func planMSet(c *conn, args [][]byte) (plan, error) {
	if len(args)%2 == 0 {
		return plan{}, arityError("mset")
	}

	p := plan{reply: replyOK}
	for i := 1; i < len(args); i += 2 {
		a := c.action(pb.Action_SET, args[i])
		a.Value = args[i+1]
		p.actions = append(p.actions, a)
	}
	return p, nil
}

// planIncrement plans INCR and INCRBY if sign is 1, and DECR and DECRBY if it is -1.
func planIncrement(sign int64) planFunc {
	return func(c *conn, args [][]byte) (plan, error) {
		amount := int64(1)
		if len(args) > 2 {
			var ok bool
			if amount, ok = state.ParseInteger(args[2]); !ok {
				return plan{}, errNotInteger
			}
		}

		if sign < 0 && amount == math.MinInt64 {
			return plan{}, replyError("ERR decrement would overflow")
		}

		a := c.action(pb.Action_INCREMENT, args[1])
		a.Delta = sign * amount
		return single(a, replySum)
	}
}

func planDelIfEq(c *conn, args [][]byte) (plan, error) {
	a := c.action(pb.Action_DELETE, args[1])
	a.IfValue = args[2]
	return single(a, replyApplied)
}

func planExpire(unit timeUnit) planFunc {
	return func(c *conn, args [][]byte) (plan, error) {
		a := c.action(pb.Action_EXPIRE, args[1])
		for _, option := range args[3:] {
			switch lower(option) {
			case "nx":
				a.IfPersistent = true
			case "xx":
				a.IfExpiring = true
			case "gt":
				a.IfLater = true
			case "lt":
				a.IfEarlier = true
			default:
				return plan{}, errorf("ERR Unsupported option %s", quoted(option, maxQuotedBytes))
			}
		}

		if a.IfPersistent && (a.IfExpiring || a.IfLater || a.IfEarlier) {
			return plan{}, replyError("ERR NX and XX, GT or LT options at the same time are not compatible")
		}
		if a.IfLater && a.IfEarlier {
			return plan{}, replyError("ERR GT and LT options at the same time are not compatible")
		}

		if err := c.parseExpiry(a, lower(args[0]), args[2], unit); err != nil {
			return plan{}, err
		}
		return single(a, replyApplied)
	}
}

func planPersist(c *conn, args [][]byte) (plan, error) {
	a := c.action(pb.Action_EXPIRE, args[1])
	a.IfExpiring = true
	return single(a, replyApplied)
}

// replyValues writes the value that each action found.
func replyValues(w *writer, r results) {
	for _, out := range r.outcomes {
		if out.Existed {
			w.bulk(out.OldValue)
		} else {
			w.null()
		}
	}
}

func replySet(w *writer, r results) {
	if r.outcomes[0].Applied {
		w.status("OK")
	} else {
		w.null()
	}
}

func replyApplied(w *writer, r results) { w.integer(r.count((*pb.Outcome).GetApplied)) }

func replyExisted(w *writer, r results) { w.integer(r.count((*pb.Outcome).GetExisted)) }

func (r results) count(matches func(*pb.Outcome) bool) (n int64) {
	for _, out := range r.outcomes {
		if matches(out) {
			n++
		}
	}
	return n
}

func replyLength(w *writer, r results) { w.integer(int64(r.outcomes[0].OldLength)) }

func replyType(w *writer, r results) {
	if r.outcomes[0].Existed {
		w.status("string")
	} else {
		w.status("none")
	}
}

func replySum(w *writer, r results) {
	switch out := r.outcomes[0]; out.Failure {
	case pb.Outcome_NOT_AN_INTEGER:
		w.fail(errNotInteger.Error())
	case pb.Outcome_OVERFLOW:
		w.fail("ERR increment or decrement would overflow")
	default:
		w.integer(out.Sum)
	}
}

// replyTTL writes the remaining time, rounded to the nearest multiple of unit milliseconds.
func replyTTL(unit int64) replyFunc {
	const noEntry, noExpiry = -2, -1

	return func(w *writer, r results) {
		switch out := r.outcomes[0]; {
		case !out.Existed:
			w.integer(noEntry)
		case out.ExpiresAtMs == 0:
			w.integer(noExpiry)
		default:
			w.integer((out.ExpiresAtMs - r.now + unit/2) / unit)
		}
	}
}
