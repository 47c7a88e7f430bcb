<?php
// PHP's sessions with the session handler of phpredis.

// Sessions report a failure as a warning. Turn it into the status 500.
set_error_handler(fn($level, $message) => throw new ErrorException($message));

$url = parse_url(getenv('REDIS_URL'));
$database = (int) substr($url['path'], 1);
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://{$url['host']}:{$url['port']}?auth={$url['pass']}&database=$database");
ini_set('session.use_strict_mode', '1');

function connect(array $url): Redis
{
    $redis = new Redis();
    $redis->pconnect($url['host'], $url['port']);
    $redis->auth($url['pass']);
    return $redis;
}

switch (parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH)) {
    case '/login':
        session_start();
        $_SESSION['user'] = $_GET['user'];
        session_write_close();
        break;
    case '/user':
        session_start(['read_and_close' => true]);
        echo $_SESSION['user'] ?? '';
        break;
    case '/logout':
        session_start();
        session_destroy();
        break;
    case '/count':
        echo connect($url)->incr('php:count') ?: throw new Exception('INCR failed');
        break;
    case '/other':
        $results = connect($url)->multi()->setex('php:n', 3600, 1)->incrBy('php:n', 2)->del('php:n')->exec();
        if ($results !== [true, 3, 1]) {
            throw new Exception(json_encode($results));
        }
        break;
}
