package clients

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// redisApp is a web application that keeps its state in Redis. All of them have the same routes, and respond with an error status if a
// command has failed:
//
//	/login?user=NAME  creates a session, and sets its cookie
//	/user             returns the user of the session, or nothing
//	/logout           deletes the session
//	/count            increments a counter, and returns its value
//	/other            checks the library's less common calls
type redisApp struct {
	name, url string
}

// post sends a request with a session's cookies, and returns the body and the cookies of the response.
func (a redisApp) post(ctx context.Context, path string, session []*http.Cookie) (string, []*http.Cookie, error) {
	ctx, cancel := context.WithTimeout(ctx, testproc.Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, a.url+path, nil)
	if err != nil {
		return "", nil, err
	}

	req.Close = true // WEBrick delays each response on a reused connection
	for _, cookie := range session {
		req.AddCookie(cookie)
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", nil, err
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return "", nil, err
	}
	if resp.StatusCode != http.StatusOK {
		return "", nil, fmt.Errorf("%s %s: %s: %.500s", a.name, path, resp.Status, body)
	}
	return string(body), resp.Cookies(), nil
}

// startRedisApps starts an application for each client, and waits until all of them respond. url names no database.
func startRedisApps(t *testing.T, url string) []redisApp {
	useEnvOf(t, "django-admin") // connect-redis needs Node.js 22
	dir := npmInstall(t, "testdata/redis")

	start := func(name string, database int, args ...string) redisApp {
		testenv.RequireBinary(t, args[0])
		addr := freeAddrs(t, 1)[0]
		if args[0] == "php" {
			args = []string{"php", "-q", "-d", "display_errors=0", "-S", addr, args[1]}
		}

		cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), fmt.Sprint("PORT=", portOf(addr)), fmt.Sprint("REDIS_URL=", url, "/", database))
		testproc.MustStart(t, cmd)
		return redisApp{name: name, url: "http://" + addr}
	}

	apps := []redisApp{
		start("Django", 1, "python", "django_app.py"),
		start("Flask", 0, "python", "flask_app.py"),
		start("node-redis", 0, "node", "express_app.mjs", "node-redis"),
		start("ioredis", 2, "node", "express_app.mjs", "ioredis"),
		start("Rails", 1, "ruby", "rails_app.rb"),
		start("PHP", 0, "php", "php_app.php"),
		startGoRedisApp(t, url, 2),
		startGoRedisApp(t, url, 3),
	}

	for _, app := range apps {
		eventually(t, "start "+app.name, func() error {
			_, _, err := app.post(t.Context(), "/user", nil)
			return err
		})
	}
	return apps
}

// startGoRedisApp starts an application on go-redis, which speaks the given version of RESP.
func startGoRedisApp(t *testing.T, url string, protocol int) redisApp {
	// After a timeout, go-redis sends a command again. The long timeouts keep a busy machine from causing that.
	options, err := redis.ParseURL(fmt.Sprintf("%s?protocol=%d&read_timeout=2m&write_timeout=2m", url, protocol))
	must(t, err)
	client := redis.NewClient(options)
	t.Cleanup(func() { _ = client.Close() })

	prefix := fmt.Sprint("go", protocol, ":")
	sessionKey := func(r *http.Request) string { return prefix + r.Header.Get("Cookie") }
	mux := http.NewServeMux()
	route := func(path string, handle func(http.ResponseWriter, *http.Request) (any, error)) {
		mux.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
			body, err := handle(w, r)
			if err != nil {
				http.Error(w, err.Error(), http.StatusInternalServerError)
				return
			}
			fmt.Fprint(w, body)
		})
	}

	route("/login", func(w http.ResponseWriter, r *http.Request) (any, error) {
		cookie := "id=" + rand.Text()
		w.Header().Set("Set-Cookie", cookie)
		return client.Set(r.Context(), prefix+cookie, r.FormValue("user"), time.Hour).Result()
	})
	route("/user", func(_ http.ResponseWriter, r *http.Request) (any, error) {
		user, err := client.GetEx(r.Context(), sessionKey(r), time.Hour).Result()
		if errors.Is(err, redis.Nil) {
			return "", nil
		}
		return user, err
	})
	route("/logout", func(_ http.ResponseWriter, r *http.Request) (any, error) {
		return client.Del(r.Context(), sessionKey(r)).Result()
	})
	route("/count", func(_ http.ResponseWriter, r *http.Request) (any, error) {
		return client.Incr(r.Context(), prefix+"count").Result()
	})
	route("/other", func(_ http.ResponseWriter, r *http.Request) (any, error) {
		return "", lockWithGoRedis(r.Context(), client, prefix+rand.Text())
	})

	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return redisApp{name: fmt.Sprint("go-redis RESP", protocol), url: server.URL}
}

// lockWithGoRedis checks, in one pipeline, that a lock has one owner and that only the owner can release it.
func lockWithGoRedis(ctx context.Context, client *redis.Client, key string) error {
	pipeline := client.Pipeline()
	first := pipeline.SetNX(ctx, key, "ann", time.Hour)
	second := pipeline.SetNX(ctx, key, "bob", time.Hour)
	releasedByOther := pipeline.Do(ctx, "DELIFEQ", key, "bob")
	releasedByOwner := pipeline.Do(ctx, "DELIFEQ", key, "ann")
	if _, err := pipeline.Exec(ctx); err != nil {
		return err
	}

	const want = "true false 0 1"
	if got := fmt.Sprint(first.Val(), second.Val(), releasedByOther.Val(), releasedByOwner.Val()); got != want {
		return fmt.Errorf("got %s, want %s", got, want)
	}
	return nil
}
