//go:build !unix

package beanstalk

import "time"

func cpuTime() (user, system time.Duration) { return 0, 0 }
