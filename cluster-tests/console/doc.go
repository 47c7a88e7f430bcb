// Package console tests the web console in Chromium, against three processes. It is a module of its own, so that the
// server does not depend on chromedp.
package console
