#!/usr/bin/env escript
%%! +S 1 +sbwt none -kernel logger_level error
%% eetcd, the client of RabbitMQ and EMQX, over gRPC. It reads one response from each HTTP/2 DATA frame.
-mode(compile).

-define(TIMEOUT_MS, 60000).

main(_) ->
    {ok, _} = application:ensure_all_started(eetcd),
    "http://" ++ Host = os:getenv("ENDPOINT"),
    {ok, _} = eetcd:open(c, [Host], [{connect_timeout, ?TIMEOUT_MS}], tcp, []),
    Tests = [
        {error_texts, fun error_texts/0},
        {small_events, fun() -> watch(<<"/small/">>, 10) end},
        {large_events, fun() -> watch(<<"/large/">>, 20000) end},
        {leases, fun leases/0},
        {election, fun election/0}
    ],
    [begin io:format("~s~n", [Name]), Test() end || {Name, Test} <- Tests].

error_texts() ->
    Put = eetcd_kv:put(eetcd_kv:with_lease(eetcd_kv:new(c), 7), <<"k">>, <<"v">>),
    {error, {grpc_error, #{'grpc-message' := <<"etcdserver: requested lease not found">>}}} = Put.

%% Concurrent writers make several responses ready at once.
watch(Prefix, ValueBytes) ->
    Request = eetcd_watch:with_prefix(eetcd_watch:with_key(eetcd_watch:new(), Prefix)),
    {ok, Watch, _} = eetcd_watch:watch(c, Request),
    Value = binary:copy(<<"v">>, ValueBytes),
    Write = fun(Writer) -> [{ok, _} = eetcd_kv:put(c, <<Prefix/binary, Writer, N>>, Value) || N <- lists:seq(1, 50)] end,
    [spawn_link(fun() -> Write(Writer) end) || Writer <- lists:seq(1, 4)],
    await_events(Watch, 200).

await_events(_, 0) ->
    ok;
await_events(Watch, Missing) ->
    case eetcd_watch:watch_stream(Watch, next_message({missing_events, Missing})) of
        {ok, Next, #{events := Events}} -> await_events(Next, Missing - length(Events));
        {more, Next} -> await_events(Next, Missing);
        unknown -> await_events(Watch, Missing)
    end.

next_message(Awaited) ->
    receive
        Message -> Message
    after ?TIMEOUT_MS -> error(Awaited)
    end.

grant(TTL) ->
    {ok, #{'ID' := Lease}} = eetcd_lease:grant(c, TTL),
    Lease.

%% The client renews every 3 s. During the pause, two keep-alives of each lease wait for their responses.
leases() ->
    Register = fun(Key) ->
        Lease = grant(10),
        {ok, _} = eetcd_kv:put(eetcd_kv:with_lease(eetcd_kv:new(c), Lease), Key, <<"up">>),
        {ok, _} = eetcd_lease:keep_alive(c, Lease)
    end,
    [Register(<<"/nodes/", Name>>) || Name <- "abcde"],
    "" = os:cmd("kill -STOP $SERVER_PID; sleep 7; kill -CONT $SERVER_PID"),
    timer:sleep(13000),
    {ok, #{count := 5}} = eetcd_kv:get(eetcd_kv:with_prefix(eetcd_kv:with_key(eetcd_kv:new(c), <<"/nodes/">>))).

election() ->
    %% The client takes missing headers for an election without a leader.
    {ok, #{leader := election_no_leader} = Observer} = eetcd_election:observe(c, <<"e">>, 500),
    {ok, #{leader := Leader}} = eetcd_election:campaign(c, <<"e">>, grant(600), <<"first">>),
    %% This observer drops the response that comes with its headers, also with etcd.
    {ok, _} = eetcd_election:proclaim(c, Leader, <<"second">>),
    await_leader(Observer, <<"second">>),
    {ok, #{leader := #{value := <<"second">>}}} = eetcd_election:observe(c, <<"e">>, ?TIMEOUT_MS),
    {ok, #{kv := #{value := <<"second">>}}} = eetcd_election:leader(c, <<"e">>),
    {ok, _} = eetcd_election:resign(c, Leader).

await_leader(Observer, Value) ->
    case eetcd_election:observe_stream(Observer, next_message({missing_leader, Value})) of
        {ok, #{leader := #{value := Value}} = Next} -> Next;
        unknown -> await_leader(Observer, Value)
    end.
