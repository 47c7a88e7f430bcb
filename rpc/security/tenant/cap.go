package tenant

import "github.com/holdfastdb/holdfast/fsm"

// Cap limits something that all tenants store together. A caller with the whole area may fill it. A tenant may use as
// much as it leaves free, so one tenant gets half, and there is always room for another.
type Cap struct {
	Max int64
	// Unit is a noun in the plural, and Advice says how to make room.
	Unit, Advice string
}

// Use is how much of a Cap is in use.
type Use struct {
	// All includes Own, the part under the names of the caller.
	All, Own int64
	// More is what a request would add. It is negative if the request makes room.
	More int64
}

// Add counts something that is stored.
func (u *Use) Add(n int64, own bool) {
	u.All += n
	if own {
		u.Own += n
	}
}

// Check returns an error with the code fsm.Exhausted if a caller may not add u.More.
func (c Cap) Check(caller Names, u Use) error {
	free := c.Max - u.All - u.More
	switch {
	case u.More <= 0:
		return nil
	case free < 0:
		return fsm.Errorf(fsm.Exhausted, "the cluster would have more than %d %s: %s", c.Max, c.Unit, c.Advice)
	case !caller.All() && u.Own+u.More > free:
		return fsm.Errorf(fsm.Exhausted, "the names of this caller would have %d %s, more than is left for others: %s", u.Own+u.More, c.Unit, c.Advice)
	}
	return nil
}
