package cli

import (
	"errors"
	"strconv"
	"time"
)

var errNoDuration = errors.New("use a duration such as 500ms, 24h or 7d, or a number of seconds")

// Duration is the value of a flag that takes what ParseDuration reads, or a number of seconds.
type Duration time.Duration

// Set implements pflag.Value.
func (d *Duration) Set(text string) error {
	if _, err := strconv.ParseFloat(text, 64); err == nil {
		text += "s"
	}

	value, err := ParseDuration(text)
	if err != nil {
		return errNoDuration
	}

	*d = Duration(value)
	return nil
}

func (d *Duration) String() string {
	if *d == 0 {
		return "0" // so that the help shows no default
	}
	return DurationText(time.Duration(*d))
}

// Type implements pflag.Value.
func (*Duration) Type() string { return "duration" }

// Seconds is like Duration, for a field that holds seconds.
type Seconds float64

// Set implements pflag.Value.
func (s *Seconds) Set(text string) error {
	var d Duration
	err := d.Set(text)
	*s = Seconds(time.Duration(d).Seconds())
	return err
}

func (s *Seconds) String() string { return new(Duration(float64(*s) * float64(time.Second))).String() }

// Type implements pflag.Value.
func (*Seconds) Type() string { return "duration" }
