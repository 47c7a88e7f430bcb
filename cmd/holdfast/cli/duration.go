package cli

import "time"

// Duration is the value of a flag that ParseDuration reads.
type Duration time.Duration

// Set implements pflag.Value.
func (d *Duration) Set(text string) error {
	value, err := ParseDuration(text)
	*d = Duration(value)
	return err
}

func (d *Duration) String() string {
	if *d == 0 {
		return "0" // so that the help shows no default
	}
	return time.Duration(*d).String()
}

// Type implements pflag.Value.
func (*Duration) Type() string { return "duration" }
