// Package limitheader writes the HTTP headers about rate limits that are defined in
// draft-ietf-httpapi-ratelimit-headers.
package limitheader

import (
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// Limit is the state of a rate limit.
type Limit struct {
	Name             string
	Quota, Remaining uint32
	Window           time.Duration
	// Calendar is set if windows follow the calendar. Those of month and year have no fixed length.
	Calendar string
	// Concurrency is true if Quota is the number of requests at the same time.
	Concurrency bool
	// Wait is the time until there is more quota.
	Wait time.Duration
}

// Set sets the headers RateLimit-Policy and RateLimit. It does nothing if there are no limits.
func Set(h http.Header, limits []Limit) {
	if len(limits) == 0 {
		return
	}

	policies := make([]string, len(limits))
	states := make([]string, len(limits))
	for i := range limits {
		l := &limits[i]
		name := strconv.Quote(l.Name)
		policies[i] = fmt.Sprintf("%s;q=%d%s", name, l.Quota, l.unit())
		states[i] = fmt.Sprintf("%s;r=%d", name, l.Remaining)
		if l.Quota > 0 { // else waiting does not help
			states[i] += fmt.Sprintf(";t=%d", Seconds(l.Wait))
		}
	}

	h.Set("RateLimit-Policy", strings.Join(policies, ", "))
	h.Set("RateLimit", strings.Join(states, ", "))
}

// unit returns the parameter for the window. It is empty if the window is not a whole number of seconds, because
// rounding it would change the rate.
func (l *Limit) unit() string {
	switch {
	case l.Concurrency:
		return `;qu="concurrent-requests"`
	case l.Calendar == "month" || l.Calendar == "year" || l.Window < time.Second || l.Window%time.Second != 0:
		return ""
	}
	return fmt.Sprintf(";w=%d", l.Window/time.Second)
}

// Seconds returns a waiting time in whole seconds, rounded up so that clients do not retry too early.
func Seconds(d time.Duration) int { return int(math.Ceil(max(d, 0).Seconds())) }

// RetryAfter returns the value of the header Retry-After, which is at least a second.
func RetryAfter(d time.Duration) string { return strconv.Itoa(max(Seconds(d), 1)) }
