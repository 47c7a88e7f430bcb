# Rails' session middleware and rack-attack, both on Rails' Redis cache store.
require "action_dispatch"
require "active_support/all"
require "rack"
require "rack/attack"
require "webrick"

# The store treats a failed command as a cache miss. The handler lets the request fail instead.
cache = ActiveSupport::Cache::RedisCacheStore.new(
  url: ENV["REDIS_URL"], namespace: "rails", read_timeout: 120, write_timeout: 120, reconnect_attempts: 1,
  error_handler: ->(exception:, **) { Thread.current[:redis_error] = exception }
)

# The period is so long that the window does not end during a test.
Rack::Attack.cache.store = cache
Rack::Attack.throttle("count", limit: 1_000_000, period: 100.years) { |req| "all" if req.path == "/count" }
Rack::Attack.throttle("limited", limit: 2, period: 100.years) { |req| req.params["user"] if req.path == "/limited" }

def check(got, want)
  raise "got #{got.inspect}, want #{want.inspect}" unless got == want
end

def other(cache)
  client = Rack::MockRequest.new(Rack::Attack.new(->(_) { [200, {}, []] }))
  user = SecureRandom.hex
  check Array.new(3) { client.get("/limited?user=#{user}").status }, [200, 200, 429]

  cache.write_multi({ "few/a" => 1, "few/b" => [2] })
  check cache.read_multi("few/a", "few/b", "missing"), { "few/a" => 1, "few/b" => [2] }
  cache.delete_matched("few/*")
  check cache.exist?("few/a"), false
end

routes = lambda do |env|
  req = ActionDispatch::Request.new(env)
  body = ""
  case req.path
  when "/login" then req.session[:user] = req.params[:user]
  when "/user" then body = req.session[:user]
  when "/logout" then req.reset_session
  when "/count" then body = env["rack.attack.throttle_data"]["count"][:count]
  when "/other" then other(cache)
  end
  [200, {}, [body.to_s]]
end

stack = Rack::Builder.app do
  use Rack::Attack
  use ActionDispatch::Cookies
  use ActionDispatch::Session::CacheStore, cache: cache, expire_after: 1.hour
  run routes
end

app = lambda do |env|
  Thread.current[:redis_error] = nil
  response = stack.call(env)
  raise Thread.current[:redis_error] if Thread.current[:redis_error]

  response
end

Rack::Handler::WEBrick.run(app, Host: "127.0.0.1", Port: ENV["PORT"], AccessLog: [])
