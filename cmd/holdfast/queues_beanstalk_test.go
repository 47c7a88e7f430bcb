package main

import (
	"cmp"
	"strings"
	"testing"
)

func TestInvalidBeanstalkSettingsAreRejected(t *testing.T) {
	for setting, want := range map[string]string{
		"beanstalk: 0.0.0.0:11300":   "--insecure",
		"beanstalk: 127.0.0.1:7480":  "same port",
		"beanstalk: localhost":       "HOST:PORT",
		"beanstalk_job_size: 0":      "1 to 200000",
		"beanstalk_job_size: 200001": "1 to 200000",
	} {
		c, err := loadConfig(t, nil, nil, setting)
		if err = cmp.Or(err, c.check()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want one with %q", setting, err, want)
		}
	}
}
