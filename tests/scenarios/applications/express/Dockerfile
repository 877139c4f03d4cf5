FROM node:20-alpine
RUN apk add --no-cache libc6-compat
RUN addgroup -S app && adduser -S -G app app
WORKDIR /usr/src/app
COPY package*.json ./
RUN npm install --omit=dev
COPY --chown=app:app . .
USER app
EXPOSE 3000
HEALTHCHECK CMD wget --no-verbose --tries=1 --spider http://localhost:3000/ || exit 1
CMD npm start
