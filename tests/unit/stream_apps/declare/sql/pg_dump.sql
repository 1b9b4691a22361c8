-- Written by pg_dump 15 with --schema-only, without its comments.

\restrict TQK3xDIPbYrhcvcP70UKbpxG2f1rSfu38JN14Bh2PeYfHMiQOnS2LzvkY4tyEnk

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

CREATE EXTENSION IF NOT EXISTS citext WITH SCHEMA public;

COMMENT ON EXTENSION citext IS 'data type for case-insensitive character strings';

CREATE DOMAIN public.email AS text
	CONSTRAINT email_check CHECK ((VALUE ~ '@'::text));

ALTER DOMAIN public.email OWNER TO postgres;

CREATE TYPE public.order_status AS ENUM (
    'new',
    'paid',
    'shipped',
    'cancelled'
);

ALTER TYPE public.order_status OWNER TO postgres;

SET default_tablespace = '';

SET default_table_access_method = heap;

CREATE TABLE public.customers (
    id integer NOT NULL,
    email character varying(80) NOT NULL,
    name text COLLATE pg_catalog."C",
    country character(2) DEFAULT 'DE'::bpchar,
    vip boolean DEFAULT false NOT NULL,
    tags text[] DEFAULT '{}'::text[],
    extra jsonb DEFAULT '{}'::jsonb,
    created_at timestamp(3) with time zone DEFAULT now() NOT NULL,
    CONSTRAINT customers_email_check CHECK (((email)::text ~ '@'::text))
);

ALTER TABLE public.customers OWNER TO postgres;

CREATE SEQUENCE public.customers_id_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

ALTER TABLE public.customers_id_seq OWNER TO postgres;

ALTER SEQUENCE public.customers_id_seq OWNED BY public.customers.id;

CREATE UNLOGGED TABLE public.notes (
    body text,
    author public.email
);

ALTER TABLE public.notes OWNER TO postgres;

CREATE TABLE public.orders (
    id bigint NOT NULL,
    token uuid DEFAULT gen_random_uuid(),
    customer_id integer NOT NULL,
    status public.order_status DEFAULT 'new'::public.order_status NOT NULL,
    channel character varying(10) DEFAULT 'web'::character varying,
    quantity integer DEFAULT 1 NOT NULL,
    price numeric(10,2),
    rate numeric DEFAULT 0.19,
    total numeric(12,2) GENERATED ALWAYS AS (((quantity)::numeric * price)) STORED,
    placed timestamp(3) without time zone NOT NULL,
    lead interval DEFAULT '2 days'::interval,
    slot time(0) without time zone,
    CONSTRAINT orders_channel_check CHECK (((channel)::text = ANY ((ARRAY['web'::character varying, 'shop'::character varying])::text[]))),
    CONSTRAINT orders_price_check CHECK ((price >= (0)::numeric)),
    CONSTRAINT orders_quantity_check CHECK (((quantity >= 1) AND (quantity <= 100))),
    CONSTRAINT sane CHECK (((status <> 'shipped'::public.order_status) OR (price IS NOT NULL)))
)
WITH (fillfactor='80');

ALTER TABLE ONLY public.orders REPLICA IDENTITY FULL;

ALTER TABLE public.orders OWNER TO postgres;

COMMENT ON TABLE public.orders IS 'x; y';

COMMENT ON COLUMN public.orders.price IS 'net';

ALTER TABLE public.orders ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.orders_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

CREATE TABLE public.visits (
    day date NOT NULL,
    page text NOT NULL,
    ip inet,
    seconds real DEFAULT '-1'::integer
)
PARTITION BY RANGE (day);

ALTER TABLE public.visits OWNER TO postgres;

CREATE TABLE public.visits_2026 (
    day date NOT NULL,
    page text NOT NULL,
    ip inet,
    seconds real DEFAULT '-1'::integer
);

ALTER TABLE public.visits_2026 OWNER TO postgres;

ALTER TABLE ONLY public.visits ATTACH PARTITION public.visits_2026 FOR VALUES FROM ('2026-01-01') TO ('2027-01-01');

ALTER TABLE ONLY public.customers ALTER COLUMN id SET DEFAULT nextval('public.customers_id_seq'::regclass);

ALTER TABLE ONLY public.customers
    ADD CONSTRAINT customers_email_key UNIQUE (email);

ALTER TABLE ONLY public.customers
    ADD CONSTRAINT customers_pkey PRIMARY KEY (id);

ALTER TABLE public.orders
    ADD CONSTRAINT later CHECK ((placed > '2020-01-01 00:00:00'::timestamp without time zone)) NOT VALID;

ALTER TABLE ONLY public.orders
    ADD CONSTRAINT orders_pkey PRIMARY KEY (id);

CREATE INDEX orders_customer_id_idx ON public.orders USING btree (customer_id);

CREATE UNIQUE INDEX orders_token_idx ON public.orders USING btree (token);

ALTER TABLE ONLY public.orders
    ADD CONSTRAINT orders_customer_id_fkey FOREIGN KEY (customer_id) REFERENCES public.customers(id) ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED;

GRANT SELECT ON TABLE public.orders TO PUBLIC;

\unrestrict TQK3xDIPbYrhcvcP70UKbpxG2f1rSfu38JN14Bh2PeYfHMiQOnS2LzvkY4tyEnk

