// Package console tests the web console in Chromium against a three-process cluster. It is a separate module so that the server
// does not depend on chromedp.
package console
